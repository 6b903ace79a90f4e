//! The middleware that checks the credential of each request, and runs it as its caller.

use std::rc::Rc;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;

use super::auth::{self, Admission, Credential, Rejection};
use super::caller::{CALLER, CONNECTION, Caller};
use super::page;
use super::response::{ApiError, ApiResult, api_error};
use super::state::{AdminState, SharedState};
use lockgate_core::client::ClientLabel;
use lockgate_proxy::session::SignInError;
use lockgate_proxy::worker::Worker;
use lockgate_telemetry::events::EventClient;

/// The user in the records of a caller who has all rights and no name.
const ADMIN_NAME: &[u8] = b"(admin)";

pub(super) async fn identify_caller(
    State(admin): State<SharedState>,
    request: Request,
    next: Next,
) -> ApiResult<Response> {
    let path = request.uri().path();
    let admission = admin.auth.authorize(request.method(), path, request.headers(), page::is_dashboard_path(path));
    let admission = match admission {
        Ok(Admission::IfRedisPortIsOpen) if !admin.is_redis_port_open(auth::is_write(request.method())).await => {
            Err(admin.auth.missing_credential())
        }
        admission => admission,
    };
    let connection = CONNECTION.get();
    let (user, name, is_signed_in) = match admission {
        Ok(Admission::Public | Admission::IfRedisPortIsOpen) => (None, None, false),
        Ok(Admission::AllRights { user }) => (None, user, true),
        Ok(Admission::IfPasswordIsRight(Credential { name, secret })) => {
            let sign_in = async move |worker: Rc<Worker>| connection.sign_in(worker, name, secret).await;
            let user = admin.run_on_worker(sign_in).await??;
            let name = user.name().to_vec();
            (Some(user), Some(name), true)
        }
        Err(rejection) => return Err(reject(&admin, rejection, Credential::parse(request.headers())).await),
    };
    let client = EventClient::new(connection.id, name.as_deref().unwrap_or(ADMIN_NAME));
    let label = ClientLabel::new(
        connection.address.to_string().as_bytes(),
        &auth::stated_name(request.headers()),
        &client.user,
    );
    let caller = Caller { user, is_signed_in, client: EventClient { label, ..client } };
    Ok(CALLER.scope(caller, next.run(request)).await)
}

/// A wrong token is treated like a wrong password.
async fn reject(admin: &AdminState, rejection: Rejection, sent: Option<Credential>) -> ApiError {
    if let Some(sent) = sent.filter(|_| rejection.status() == StatusCode::UNAUTHORIZED) {
        let connection = CONNECTION.get();
        let record = async move |worker: Rc<Worker>| connection.reject_token(worker, ADMIN_NAME, sent.secret).await;
        if let Ok(Err(throttled)) = admin.run_on_worker(record).await {
            return throttled.into();
        }
    }
    api_error(rejection.status(), &rejection.to_string())
}

impl From<SignInError> for ApiError {
    fn from(error: SignInError) -> ApiError {
        let status = match error {
            SignInError::WrongPassword | SignInError::NoPassword => StatusCode::UNAUTHORIZED,
            SignInError::Throttled(_) => StatusCode::TOO_MANY_REQUESTS,
            SignInError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        api_error(status, &error.to_string())
    }
}
