//! The web dashboard: a few files embedded in the binary. It loads no external resources.

use axum::Router as Routes;
use axum::extract::State;
use axum::http::header;
use axum::response::IntoResponse;
use axum::routing::get;

use super::state::SharedState;

/// Allows only the dashboard's own files. Inline scripts and styles are forbidden, so markup injected through a key name cannot run.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A static file of the dashboard.
#[derive(Clone, Copy)]
struct File {
    path: &'static str,
    kind: &'static str,
    text: &'static str,
}

macro_rules! file {
    ($path:literal, $kind:expr, $name:literal) => {
        File { path: $path, kind: $kind, text: include_str!(concat!("page/", $name)) }
    };
    ($name:literal, $kind:expr) => {
        File { path: concat!("/page/", $name), kind: $kind, text: include_str!(concat!("page/", $name)) }
    };
}

const JS_CONTENT_TYPE: &str = "text/javascript; charset=utf-8";
const CSS_CONTENT_TYPE: &str = "text/css; charset=utf-8";

const FILES: [File; 15] = [
    file!("/", "text/html; charset=utf-8", "index.html"),
    file!("page.css", CSS_CONTENT_TYPE),
    file!("icon.svg", "image/svg+xml"),
    file!("theme.js", JS_CONTENT_TYPE),
    file!("main.js", JS_CONTENT_TYPE),
    file!("api.js", JS_CONTENT_TYPE),
    file!("charts.js", JS_CONTENT_TYPE),
    file!("detail.js", JS_CONTENT_TYPE),
    file!("dom.js", JS_CONTENT_TYPE),
    file!("graph.js", JS_CONTENT_TYPE),
    file!("model.js", JS_CONTENT_TYPE),
    file!("panels.js", JS_CONTENT_TYPE),
    file!("table.js", JS_CONTENT_TYPE),
    file!("uPlot.iife.min.js", JS_CONTENT_TYPE),
    file!("uPlot.min.css", CSS_CONTENT_TYPE),
];

/// Whether `path` is a dashboard file, for which browsers get a basic authentication challenge.
pub(super) fn is_dashboard_path(path: &str) -> bool {
    FILES.iter().any(|file| file.path == path)
}

/// One route for each dashboard file.
pub(super) fn routes() -> Routes<SharedState> {
    FILES.into_iter().fold(Routes::new(), |routes, file| {
        routes.route(
            file.path,
            get(async move |State(admin): State<SharedState>| {
                let headers = [
                    (header::CONTENT_TYPE, file.kind),
                    (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
                    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
                    (header::X_FRAME_OPTIONS, "DENY"),
                    (header::REFERRER_POLICY, "no-referrer"),
                    // File names stay the same across Lockgate versions, so browsers must revalidate.
                    (header::CACHE_CONTROL, "no-cache"),
                ];
                match file.path {
                    "/" => (headers, file.text.replace("{default_db}", &admin.handle.default_db().to_string()))
                        .into_response(),
                    _ => (headers, file.text).into_response(),
                }
            }),
        )
    })
}
