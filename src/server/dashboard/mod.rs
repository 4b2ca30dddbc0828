//! Serves the dashboard: static files that are part of the program.
//!
//! The files contain no data, so they need no token: the login page is one of them. The pages get their data from the
//! API, like any other client.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use xxhash_rust::xxh3::xxh3_64;

/// The label of all files in the metrics.
pub(super) const ROUTE: &str = "/dashboard";

/// Pages may load only the node's own files, and may not turn text into HTML. Other sites may not frame them.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

macro_rules! embed {
    ($($name:literal),* $(,)?) => { &[$(File { name: $name, text: include_str!($name) }),*] };
}

static FILES: &[File] = embed![
    "api.js",
    "app.js",
    "icon.svg",
    "index.html",
    "live.js",
    "pages/alerts.js",
    "pages/changes.js",
    "pages/checkpoints.js",
    "pages/conflict.js",
    "pages/conflicts.js",
    "pages/document.js",
    "pages/documents.js",
    "pages/locks.js",
    "pages/login.js",
    "pages/members.js",
    "pages/overview.js",
    "pages/partition.js",
    "pages/services.js",
    "pages/task.js",
    "pages/tasks.js",
    "pages/timeline.js",
    "pages/vm.js",
    "pages/vms.js",
    "pages/worker.js",
    "pages/workers.js",
    "parts/action.js",
    "parts/attempts.js",
    "parts/chart.js",
    "parts/counts.js",
    "parts/diff.js",
    "parts/difference.js",
    "parts/statements.js",
    "parts/fleet.js",
    "parts/listing.js",
    "parts/outcome.js",
    "parts/text.js",
    "parts/view.js",
    "parts/work.js",
    "place.js",
    "route.js",
    "style.css",
    "vendor/hooks.js",
    "vendor/htm.js",
    "vendor/jsdiff.js",
    "vendor/preact.js",
    "vendor/signals-core.js",
    "vendor/signals.js",
    "vendor/uplot.css",
    "vendor/uplot.js",
    "watch.js",
];

/// A file of the folder `dashboard`.
pub(super) struct File {
    name: &'static str,
    text: &'static str,
}

impl File {
    /// The file that a request asks for, if any.
    pub fn of(method: &Method, path: &str) -> Option<&'static Self> {
        let name = match path {
            "/" => "index.html",
            // The relative URLs of the page work only at `/`.
            _ => path.strip_prefix("/dashboard/").filter(|name| *name != "index.html")?,
        };
        FILES.iter().find(|file| file.name == name && matches!(*method, Method::GET | Method::HEAD))
    }

    /// Answers with status 304 if the browser already has this version of the file.
    pub fn answer(&self, request: &HeaderMap) -> Response {
        let hash = format!("{:016x}", xxh3_64(self.text.as_bytes()));
        // A proxy that compresses the file changes the tag. nginx puts `W/` before it, and Apache appends `-gzip`.
        let known = request.get_all(header::IF_NONE_MATCH);
        let is_known = known.iter().any(|tags| tags.to_str().is_ok_and(|tags| tags.contains(&hash)));
        let media = match self.name.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/javascript; charset=utf-8",
        };
        let mut response = Response::new(if is_known { Body::empty() } else { Body::from(self.text) });
        *response.status_mut() = if is_known { StatusCode::NOT_MODIFIED } else { StatusCode::OK };
        response.headers_mut().extend(HeaderValue::try_from(format!("\"{hash}\"")).ok().map(|tag| (header::ETAG, tag)));
        for (name, value) in [
            (header::CONTENT_TYPE, media),
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            // Otherwise a foreign page could open the dashboard in a window, and load many filters in that window.
            (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
            // After an upgrade, a browser must not mix old and new files.
            (header::CACHE_CONTROL, "no-cache"),
        ] {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }
}
