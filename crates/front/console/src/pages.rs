//! The console's static files, and the redirect from `/`.

use crate::{BUILTIN_DASHBOARDS, builtin_summaries, error_response, json, page};
use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use synod_http::{Api, Body, Caller, Rejection, Request, ResponseFuture, is_read_only};

pub(crate) const CONSOLE_PATH: &str = "/console";
/// The header that marks the requests of the console's pages.
const CONSOLE_HEADER: &str = "synod-console";

/// The names and contents of the files in `pages`, as the build script lists them.
const FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// Serves a static file under [`CONSOLE_PATH`].
pub(crate) async fn serve(request: Request, _: Caller) -> Response<Body> {
    static_file(request.uri().path())
}

fn static_file(path: &str) -> Response<Body> {
    let name = path.strip_prefix(CONSOLE_PATH).unwrap_or(path).trim_matches('/');
    let name = if name.is_empty() { "index.html" } else { name };
    if name == "dashboards.json" {
        return json(&builtin_summaries());
    }
    let dashboard = name.strip_prefix("dashboards/").and_then(|file| file.strip_suffix(".json"));
    if let Some((_, text)) = BUILTIN_DASHBOARDS.iter().find(|builtin| Some(builtin.0) == dashboard)
    {
        return page("application/json", Bytes::from_static(text.as_bytes()));
    }
    let content_type = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        _ => "text/javascript; charset=utf-8",
    };
    match FILES.iter().find(|(known, _)| *known == name) {
        Some((_, text)) => page(content_type, Bytes::from_static(text)),
        None => error_response(StatusCode::NOT_FOUND, "404 page not found"),
    }
}

/// Returns whether the request is a read of `/`.
pub fn is_root(request: &Request) -> bool {
    request.uri().path() == "/" && is_read_only(request.method())
}

/// Wraps the fallback API and redirects browsers from `/` to the console.
pub struct RootRedirect<A>(pub A);

impl<A: Api> Api for RootRedirect<A> {
    fn handle(&self, request: Request, caller: Caller) -> ResponseFuture {
        if !is_root(&request) {
            return self.0.handle(request, caller);
        }
        // Clients other than browsers get a 404, as from etcd.
        let mut response =
            error_response(StatusCode::NOT_FOUND, "404 page not found; the console is at /console");
        let accepts =
            request.headers().get(header::ACCEPT).and_then(|accepted| accepted.to_str().ok());
        if accepts.is_some_and(|accepted| accepted.contains("text/html")) {
            response = error_response(StatusCode::FOUND, "the console is at /console");
            response.headers_mut().insert(header::LOCATION, HeaderValue::from_static(CONSOLE_PATH));
        }
        Box::pin(std::future::ready(response))
    }

    fn reject(&self, request: &Request, reason: &Rejection) -> Response<Body> {
        // etcd's gateway refuses an anonymous request with 400, but a browser sends its password
        // only after a 401.
        if request.headers().contains_key(CONSOLE_HEADER) {
            return reason.to_response();
        }
        self.0.reject(request, reason)
    }
}

#[cfg(test)]
mod tests {
    use synod_api_records::dashboard::support;
    use synod_diagnose::{Cause, ReportedCause};

    /// Returns the strings that `code` compares with a cause: directly, or through `includes` on
    /// an array literal or a constant.
    fn causes_in(code: &str) -> Vec<&str> {
        let mut names = Vec::new();
        for comparison in ["cause === \"", "cause !== \""] {
            names.extend(code.split(comparison).skip(1).filter_map(|rest| rest.split('"').next()));
        }
        for (pos, call) in code.match_indices(".includes(") {
            let before = &code[..pos];
            let after = &code[pos + call.len()..];
            if !after.split(')').next().is_some_and(|argument| argument.ends_with("cause")) {
                continue;
            }
            let array = if before.ends_with(']') {
                before.rsplit('[').next()
            } else {
                let mut words = before.rsplit(|c: char| !c.is_alphanumeric() && c != '_');
                let definition = format!("const {} = [", words.next().unwrap());
                code.split(definition.as_str()).nth(1)
            };
            let items = array.and_then(|array| array.split(']').next()).unwrap();
            names.extend(items.split('"').skip(1).step_by(2));
        }
        names
    }

    #[test]
    fn scripts_name_only_existing_causes() {
        let scripts = super::FILES.iter().filter(|(name, _)| name.ends_with(".js"));
        let code: String = scripts.map(|(_, bytes)| String::from_utf8_lossy(bytes)).collect();
        let names = causes_in(&code);
        // One from an array literal and one from a constant, to show that the search works.
        assert!(names.contains(&"no quorum") && names.contains(&"check flaps"), "{names:?}");
        // Stored incidents also have these causes, which the notifier finds without the diagnosis.
        for name in
            names.into_iter().filter(|name| !["crash loop", "failed release"].contains(name))
        {
            assert!(Cause::ALL.iter().any(|cause| cause.as_str() == name), "{name:?} is no cause");
        }
    }

    #[test]
    fn known_and_unknown_causes_round_trip_through_json() {
        let known_causes = Cause::ALL.iter().map(|cause| ReportedCause::Known(*cause));
        for cause in known_causes.chain([ReportedCause::Unknown("solar flare".into())]) {
            let json = serde_json::json!(cause);
            assert_eq!(json, cause.as_str());
            assert_eq!(serde_json::from_value::<ReportedCause>(json).unwrap(), cause);
        }
    }

    /// Returns the keys of an object literal that has one entry on each line, in order.
    fn keys_of(file: &str, constant: &str) -> Vec<&'static str> {
        let (_, bytes) = super::FILES.iter().find(|(name, _)| *name == file).unwrap();
        let code = std::str::from_utf8(bytes).unwrap();
        let (_, rest) = code.split_once(&format!("const {constant} = {{\n")).unwrap();

        let entries = rest.lines().take_while(|line| *line != "};");
        let keys = entries.filter_map(|line| line.split([':', ',']).next());
        let mut keys = Vec::from_iter(keys.map(|key| key.trim_matches([' ', '"'])));
        keys.sort_unstable();
        keys
    }

    #[test]
    fn import_knows_what_the_scripts_draw() {
        assert_eq!(keys_of("grafana.js", "KINDS"), support::PANEL_TYPES);
        assert_eq!(keys_of("transformations.js", "TRANSFORMATIONS"), support::TRANSFORMATIONS);
        assert_eq!(keys_of("frames.js", "CALCULATIONS"), support::CALCULATIONS);
    }

    #[test]
    fn every_file_is_served() {
        let dir = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/pages"));
        for file in dir.unwrap().flatten() {
            let path = format!("/console/{}", file.file_name().display());
            assert_eq!(super::static_file(&path).status(), 200, "{path}");
        }
        assert_eq!(super::static_file("/console").status(), 200);
        assert_eq!(super::static_file("/console/none.js").status(), 404);
    }
}
