//! The parts of Grafana's dashboard format needed to store and edit a dashboard. The console's
//! pages interpret the panels.

mod edit;
mod layout;
pub mod support;

pub use edit::Edit;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Maximum size of a dashboard without white space, bytes.
pub const DASHBOARD_BYTES_MAX: usize = 1 << 20;
/// Maximum panels in a dashboard.
pub const PANELS_MAX: usize = 500;
const NAME_BYTES_MAX: usize = 64;
const TITLE_CHARS_MAX: usize = 200;

macro_rules! builtin {
    ($($file:literal)*) => {
        &[$((concat!("synod-", $file), include_str!(concat!("../../../../dashboards/", $file, ".json")))),*]
    };
}

/// The names and JSON of Synod's own dashboards.
pub const BUILTIN_DASHBOARDS: &[(&str, &str)] =
    builtin!("cluster" "consensus" "host" "keyspace" "locks");

/// The reason why a dashboard is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DashboardError {
    /// The text is not JSON.
    #[error("the dashboard is not valid JSON: {0}")]
    Syntax(String),
    /// The JSON has neither panels nor rows.
    #[error("this is not a Grafana dashboard in the classic format: it has no `panels`")]
    NoPanels,
    /// The dashboard has Grafana's schema v2, with `elements` and a `layout` instead of panels.
    #[error(
        "the dashboard has Grafana's schema v2, which is not supported: export it again \
                 with the model Classic or V1 Resource"
    )]
    SchemaV2,
    /// The dashboard exceeds the size limit. Holds its size in bytes.
    #[error("the dashboard has {0} bytes; the limit is {DASHBOARD_BYTES_MAX}")]
    TooLarge(usize),
    /// The dashboard exceeds the panel limit. Holds its panel count.
    #[error("the dashboard has {0} panels; the limit is {PANELS_MAX}")]
    TooManyPanels(usize),
    /// The name is not allowed.
    #[error(
        "invalid dashboard name {0:?}: use 1 to {NAME_BYTES_MAX} lowercase letters, \
                 digits and hyphens"
    )]
    InvalidName(String),
    /// The name belongs to a built-in dashboard.
    #[error("the dashboard {0} is built in and cannot be changed; use another name")]
    Builtin(String),
    /// An edit names a panel that does not exist. Holds its pointer.
    #[error("the dashboard has no panel at {0:?}")]
    NoSuchPanel(String),
    /// An edit brings something that is no panel.
    #[error("a panel needs a `type` other than row, and takes no `panels` or `repeatPanelId`")]
    InvalidPanel,
    /// An edit brings a title that is empty or too long.
    #[error("a dashboard's title has 1 to {TITLE_CHARS_MAX} characters")]
    InvalidTitle,
}

/// Checks that users may store a dashboard under this name.
pub fn check_dashboard_name(name: &str) -> Result<(), DashboardError> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(is_allowed) {
        return Err(DashboardError::InvalidName(name.into()));
    }
    if BUILTIN_DASHBOARDS.iter().any(|(builtin, _)| *builtin == name) {
        return Err(DashboardError::Builtin(name.into()));
    }
    Ok(())
}

/// A dashboard's entry in a list.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DashboardSummary {
    /// The name under which it is stored.
    pub name: String,
    pub title: String,
    /// The number of panels, without rows.
    pub panels: usize,
    /// Whether the dashboard is built in.
    pub builtin: bool,
}

/// Returns the summaries of Synod's own dashboards.
pub fn builtin_summaries() -> Vec<DashboardSummary> {
    let summary = |(name, text): &(&str, &str)| {
        let dashboard = Dashboard::parse(text.as_bytes()).ok()?;
        Some(DashboardSummary { builtin: true, ..dashboard.summary(name) })
    };
    BUILTIN_DASHBOARDS.iter().filter_map(summary).collect()
}

/// A dashboard: a JSON object with an array `panels` or, before Grafana 5, `rows`.
#[derive(Clone, PartialEq, Debug)]
pub struct Dashboard(Value);

fn items<'a>(parent: &'a Value, field: &str) -> &'a [Value] {
    parent[field].as_array().map_or(&[][..], Vec::as_slice)
}

impl Dashboard {
    /// Creates a dashboard without panels.
    pub fn new(title: &str) -> Dashboard {
        Dashboard(json!({"title": title, "schemaVersion": 39, "panels": []}))
    }

    /// Parses an exported dashboard, or a resource or response of Grafana's API that wraps one.
    pub fn parse(text: &[u8]) -> Result<Dashboard, DashboardError> {
        let mut json: Value =
            serde_json::from_slice(text).map_err(|e| DashboardError::Syntax(e.to_string()))?;
        if json["dashboard"].is_object() {
            json = json["dashboard"].take();
        }
        if json["apiVersion"].is_string() && json["spec"].is_object() {
            json = json["spec"].take();
        }
        if json["panels"].is_array() || json["rows"].is_array() {
            Ok(Dashboard(json))
        } else if json["elements"].is_object() && json["layout"].is_object() {
            Err(DashboardError::SchemaV2)
        } else {
            Err(DashboardError::NoPanels)
        }
    }

    /// Returns the panels, including rows and the panels within them.
    fn panels(&self) -> Vec<&Value> {
        let top = items(&self.0, "panels");
        let rows = items(&self.0, "rows");
        let nested = top.iter().chain(rows).flat_map(|row| items(row, "panels"));
        top.iter().chain(nested).collect()
    }

    /// Returns the dashboard's list entry.
    pub fn summary(&self, name: &str) -> DashboardSummary {
        let title = self.0["title"].as_str().unwrap_or(name);
        DashboardSummary {
            name: name.into(),
            title: title.chars().take(TITLE_CHARS_MAX).collect(),
            panels: self.panels().iter().filter(|panel| panel["type"] != "row").count(),
            builtin: false,
        }
    }

    /// Derives a name from the title. It is empty if the title has no ASCII letters or digits.
    pub fn default_name(&self) -> String {
        let title = self.0["title"].as_str().unwrap_or_default().to_ascii_lowercase();
        let words = title.split(|c: char| !c.is_ascii_alphanumeric());
        let mut name = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
        name.truncate(NAME_BYTES_MAX);
        name
    }

    /// Serializes the dashboard for storage. Fails if it exceeds the limits.
    pub fn encode(&self) -> Result<String, DashboardError> {
        let text = self.0.to_string();
        let panels = self.summary("").panels;
        if text.len() > DASHBOARD_BYTES_MAX {
            Err(DashboardError::TooLarge(text.len()))
        } else if panels > PANELS_MAX {
            Err(DashboardError::TooManyPanels(panels))
        } else {
            Ok(text)
        }
    }

    pub fn json(&self) -> &Value {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: Value) -> Result<Dashboard, DashboardError> {
        Dashboard::parse(json.to_string().as_bytes())
    }

    #[test]
    fn every_dashboard_file_is_built_in() {
        let dir = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../dashboards"));
        let files = dir.unwrap().flatten();
        let count = files.filter(|file| file.path().is_file()).count();
        assert_eq!(builtin_summaries().len(), count);
    }

    #[test]
    fn panels_are_counted_in_every_layout() {
        let row = json!({"type": "row", "collapsed": true, "panels": [{}, {}]});
        for (json, count) in [
            (json!({"panels": [{}, row]}), 3),
            (json!({"rows": [{"panels": [{}]}, 7]}), 1),
            (json!({"dashboard": {"panels": []}, "meta": {}}), 0),
        ] {
            let mut dashboard = parse(json).unwrap();
            assert_eq!(dashboard.summary("a").panels, count);
            dashboard.apply(Edit::add_graph("Up", "up", "short")).unwrap();
            assert_eq!(dashboard.summary("a").panels, count + 1);
        }
    }

    #[test]
    fn resource_is_unwrapped_unless_it_has_schema_v2() {
        let classic = json!({"title": "A", "panels": [{}]});
        let v1 = json!({"apiVersion": "dashboard.grafana.app/v1beta1", "spec": classic});
        assert_eq!(parse(v1).unwrap().json(), &classic);
        let spec = json!({"elements": {}, "layout": {"kind": "GridLayout"}});
        let v2 = json!({"apiVersion": "dashboard.grafana.app/v2beta1", "spec": spec});
        assert_eq!(parse(v2), Err(DashboardError::SchemaV2));
        assert_eq!(parse(spec), Err(DashboardError::SchemaV2));
    }

    #[test]
    fn invalid_and_oversized_dashboards_are_refused() {
        assert_eq!(parse(json!([1])), Err(DashboardError::NoPanels));
        let encode = |json| parse(json).unwrap().encode();
        let oversized = json!({"panels": vec![json!({}); PANELS_MAX + 1]});
        assert_eq!(encode(oversized), Err(DashboardError::TooManyPanels(PANELS_MAX + 1)));
        let long_title = json!({"panels": [], "title": "x".repeat(DASHBOARD_BYTES_MAX)});
        assert!(matches!(encode(long_title), Err(DashboardError::TooLarge(_))));
        assert_eq!(Dashboard::new("Node Exporter / Full!").default_name(), "node-exporter-full");
        for name in ["", "a/b", "A", "synod-host"] {
            assert!(check_dashboard_name(name).is_err(), "{name}");
        }
    }
}
