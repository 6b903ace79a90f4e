//! The web dashboard: a few files embedded in the binary. It loads no external resources.

use std::borrow::Cow;

use axum::Router as Routes;
use axum::http::header;
use axum::routing::get;

use super::state::SharedState;
use lockgate_core::domain::Db;

/// Allows only the dashboard's own files. Inline scripts and styles are forbidden, so markup injected through a key name cannot run.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const HTML_MIME: &str = "text/html; charset=utf-8";
const CSS_MIME: &str = "text/css; charset=utf-8";
const JS_MIME: &str = "text/javascript; charset=utf-8";

/// The path, content type and text of each file.
const DASHBOARD_FILES: [(&str, &str, &str); 26] = [
    ("/", HTML_MIME, include_str!("page/index.html")),
    ("/page/page.css", CSS_MIME, include_str!("page/page.css")),
    ("/page/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
    ("/page/theme.js", JS_MIME, include_str!("page/theme.js")),
    ("/page/main.js", JS_MIME, include_str!("page/main.js")),
    ("/page/api.js", JS_MIME, include_str!("page/api.js")),
    ("/page/charts.js", JS_MIME, include_str!("page/charts.js")),
    ("/page/clock.js", JS_MIME, include_str!("page/clock.js")),
    ("/page/detail.js", JS_MIME, include_str!("page/detail.js")),
    ("/page/dom.js", JS_MIME, include_str!("page/dom.js")),
    ("/page/freezes.js", JS_MIME, include_str!("page/freezes.js")),
    ("/page/graph.js", JS_MIME, include_str!("page/graph.js")),
    ("/page/history.js", JS_MIME, include_str!("page/history.js")),
    ("/page/holds.js", JS_MIME, include_str!("page/holds.js")),
    ("/page/model.js", JS_MIME, include_str!("page/model.js")),
    ("/page/names.js", JS_MIME, include_str!("page/names.js")),
    ("/page/panels.js", JS_MIME, include_str!("page/panels.js")),
    ("/page/patch.js", JS_MIME, include_str!("page/patch.js")),
    ("/page/session.js", JS_MIME, include_str!("page/session.js")),
    ("/page/profile.js", JS_MIME, include_str!("page/profile.js")),
    ("/page/route.js", JS_MIME, include_str!("page/route.js")),
    ("/page/tiles.js", JS_MIME, include_str!("page/tiles.js")),
    ("/page/timeline.js", JS_MIME, include_str!("page/timeline.js")),
    ("/page/table.js", JS_MIME, include_str!("page/table.js")),
    ("/page/uPlot.iife.min.js", JS_MIME, include_str!("page/uPlot.iife.min.js")),
    ("/page/uPlot.min.css", CSS_MIME, include_str!("page/uPlot.min.css")),
];

/// Whether `path` is a dashboard file.
pub(super) fn is_dashboard_path(path: &str) -> bool {
    DASHBOARD_FILES.iter().any(|(file_path, ..)| *file_path == path)
}

pub(super) fn dashboard_routes(default_db: Db) -> Routes<SharedState> {
    DASHBOARD_FILES.into_iter().fold(Routes::new(), |routes, (path, content_type, text)| {
        let headers = [
            (header::CONTENT_TYPE, content_type),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::X_FRAME_OPTIONS, "DENY"),
            (header::REFERRER_POLICY, "no-referrer"),
            // File names stay the same across Lockgate versions, so browsers must revalidate.
            (header::CACHE_CONTROL, "no-cache"),
        ];
        let body: Cow<'static, str> =
            if path == "/" { text.replace("{default_db}", &default_db.to_string()).into() } else { text.into() };
        routes.route(path, get(move || async move { (headers, body) }))
    })
}
