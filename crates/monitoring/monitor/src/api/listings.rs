//! The endpoints that list series, label names and label values.

use crate::api::handlers::{TRUNCATED, over_budget, parse_list};
use crate::api::json::{ApiError, ApiResponse, text, write_labels, write_list};
use crate::api::params::Params;
use crate::memory::{ForEach, Listing};
use crate::monitor::Monitor;
use http::{Request, header};
use synod_promql::{Labels, Matcher, parse_selector, quoted};

fn selectors(form: &Params) -> Result<Vec<Vec<Matcher>>, ApiError> {
    let invalid = |e| ApiError::bad_data(format!("invalid parameter \"match[]\": {e}"));
    form.get_all("match[]").map(|text| parse_selector(text).map_err(invalid)).collect()
}

fn format_selector(matchers: &[Matcher]) -> String {
    let format = |m: &Matcher| format!("{}{}{}", quoted(&m.name), m.op(), quoted(&m.value));
    format!("{{{}}}", matchers.iter().map(format).collect::<Vec<_>>().join(","))
}

fn labels_in(series: &serde_json::Value) -> Option<Labels> {
    let pairs = series.as_object()?.iter().filter_map(|(n, v)| Some((&**n, v.as_str()?)));
    Some(Labels::new(pairs))
}

impl Monitor {
    /// Finds the matching series within the request's scope on all nodes, and returns the warnings.
    /// Other nodes answer with a member's rights, so they get selectors that spell out the scope.
    fn scoped_series(
        &self,
        form: &Params,
        selectors: &[Vec<Matcher>],
        limit: usize,
        found: &mut impl Extend<Labels>,
    ) -> Result<Vec<String>, ApiError> {
        let (from, to) = form.time_range().map_err(ApiError::bad_data)?;
        let scoped: Vec<_> = selectors.iter().flat_map(|s| form.scope().intersect(s)).collect();
        if scoped.is_empty() {
            return Ok(Vec::new());
        }
        self.labels_of(&scoped, from, to, found).map_err(ApiError::internal)?;
        let mut body = form_urlencoded::Serializer::new(String::new());
        body.extend_pairs(scoped.iter().map(|selector| ("match[]", format_selector(selector))));
        body.extend_pairs(["start", "end"].iter().filter_map(|name| Some((name, form.get(name)?))));
        let limit = limit.checked_add(1).unwrap_or(0);
        let body = body.finish();
        let fanout = self.fanout(form, self.0.settings.query_timeout)?;
        let responses = fanout.broadcast(
            |peer| {
                Request::post(format!("{}/api/v1/series?nodes=local&limit={limit}", peer.url))
                    .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
                    .body(body.clone().into())
            },
            parse_list,
        );
        found.extend(responses.iter().flatten().filter_map(labels_in));
        Ok(fanout.warnings())
    }

    pub(super) fn series_api(&self, form: &Params) -> Result<ApiResponse, ApiError> {
        if form.get("match[]").is_none() {
            return Err(ApiError::bad_data("no match[] parameter provided"));
        }
        let limit = form.limit().map_err(ApiError::bad_data)?;
        let mut found = Listing::of_series(limit);
        let mut warnings = self.scoped_series(form, &selectors(form)?, limit, &mut found)?;
        let mut data = String::new();
        write_list(&mut data, found.items().map_err(over_budget)?, write_labels);
        warnings.extend(found.is_truncated().then(|| TRUNCATED.to_owned()));
        Ok(ApiResponse { data, warnings, infos: Vec::new() })
    }

    /// Returns the sorted, distinct label names, or values of one label, of the matching series.
    pub(super) fn labels_api(
        &self,
        path: &str,
        form: &Params,
        name: Option<&str>,
        extract: impl Fn(&Labels) -> Vec<String>,
    ) -> Result<ApiResponse, ApiError> {
        let limit = form.limit().map_err(ApiError::bad_data)?;
        let (from, to) = form.time_range().map_err(ApiError::bad_data)?;
        let mut listing = Listing::of_strings(limit);
        let mut selectors = selectors(form)?;
        let mut warnings = if form.scope().limits_listing(name, &selectors) {
            if selectors.is_empty() {
                let has_label = name.and_then(|name| Matcher::new(name, "!=", "").ok());
                selectors.push(has_label.into_iter().collect());
            }
            let mut add = ForEach(|labels: Labels| listing.extend(extract(&labels)));
            self.scoped_series(form, &selectors, usize::MAX, &mut add)?
        } else {
            let local = if selectors.is_empty() {
                self.label_strings(name, from, to, &mut listing)
            } else {
                let mut add = ForEach(|labels: Labels| listing.extend(extract(&labels)));
                self.labels_of(&selectors, from, to, &mut add)
            };
            local.map_err(ApiError::internal)?;
            let (others, warnings) = self.query_peers(path, form, limit)?;
            listing.extend(others.iter().filter_map(|name| Some(name.as_str()?.to_owned())));
            warnings
        };
        let mut data = String::new();
        write_list(&mut data, listing.items().map_err(over_budget)?, |out, n| {
            out.push_str(&text(n))
        });
        warnings.extend(listing.is_truncated().then(|| TRUNCATED.to_owned()));
        Ok(ApiResponse { data, warnings, infos: Vec::new() })
    }
}
