//! `/api/profile` and `/api/history`, which look at many locks at once.

use axum::Json;
use axum::extract::State;
use lockgate_core::domain::Db;
use serde::Deserialize;

use super::response::{ApiResult, Query};
use super::state::SharedState;

#[derive(Deserialize)]
pub(super) struct ProfileParams {
    db: Option<Db>,
    count: Option<String>,
    by: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct HistoryParams {
    db: Option<Db>,
    #[serde(rename = "match")]
    glob: Option<String>,
    owner: Option<String>,
    who: Option<String>,
    since: Option<String>,
    until: Option<String>,
    count: Option<String>,
}

/// The names and values of the options that are set.
fn to_args<'a>(options: &[(&'a str, &'a Option<String>)]) -> Vec<&'a [u8]> {
    options.iter().filter_map(|(name, value)| Some([name.as_bytes(), value.as_ref()?.as_bytes()])).flatten().collect()
}

pub(super) async fn profile(State(admin): State<SharedState>, Query(query): Query<ProfileParams>) -> ApiResult {
    let options = to_args(&[("COUNT", &query.count), ("BY", &query.by)]);
    admin.run_lock_command(query.db, &[&[&b"LOCK.PROFILE"[..]], &options[..]].concat()).await.map(Json)
}

pub(super) async fn search_history(State(admin): State<SharedState>, Query(query): Query<HistoryParams>) -> ApiResult {
    let HistoryParams { db, glob, owner, who, since, until, count } = &query;
    let options = to_args(&[("OWNER", owner), ("WHO", who), ("SINCE", since), ("UNTIL", until), ("COUNT", count)]);
    let command: [&[u8]; 3] = [b"LOCK.HISTORY", glob.as_deref().unwrap_or("*").as_bytes(), b"GLOB"];
    admin.run_lock_command(*db, &[&command, &options[..]].concat()).await.map(Json)
}
