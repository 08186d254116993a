//! Names the panels that the console cannot draw, whatever their data.
//!
//! The tables describe what the console's scripts implement. The console's tests compare the two.

use super::{Dashboard, items, layout};
use serde::Serialize;
use serde_json::Value;
use std::fmt;

/// The types of panels that are drawn.
pub const PANEL_TYPES: &[&str] = &[
    "barchart",
    "bargauge",
    "gauge",
    "heatmap",
    "logs",
    "stat",
    "state-timeline",
    "status-history",
    "table",
    "text",
    "timeseries",
];
/// The types that are drawn as one of [`PANEL_TYPES`].
const CONVERTED_TYPES: &[&str] =
    &["grafana-piechart-panel", "graph", "piechart", "singlestat", "table-old"];

pub const TRANSFORMATIONS: &[&str] = &[
    "calculateField",
    "filterByRefId",
    "filterByValue",
    "filterFieldsByName",
    "groupBy",
    "groupingToMatrix",
    "joinByField",
    "labelsToFields",
    "limit",
    "merge",
    "organize",
    "reduce",
    "renameByRegex",
    "seriesToColumns",
    "seriesToRows",
    "sortBy",
    "timeSeriesTable",
];

pub const CALCULATIONS: &[&str] = &[
    "count",
    "delta",
    "diff",
    "distinctCount",
    "first",
    "firstNotNull",
    "last",
    "lastNotNull",
    "max",
    "mean",
    "median",
    "min",
    "range",
    "sum",
];

/// The options of transformations that are obeyed only with some values.
const CHOICES: &[(&str, &str, &[&str])] = &[
    ("calculateField", "mode", &["binary", "reduceRow"]),
    ("groupingToMatrix", "emptyValue", &["empty", "null", "zero"]),
    ("joinByField", "mode", &["inner", "outer", "outerTabular"]),
    ("labelsToFields", "mode", &["columns"]),
    ("organize", "orderByMode", &["manual"]),
];

/// The reason why a panel cannot be drawn.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
#[serde(tag = "reason", content = "name", rename_all = "snake_case")]
pub enum Obstacle {
    LibraryPanel,
    PanelType(String),
    DataSource(String),
    NoQuery,
    Transformation(String),
    Calculation(String),
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (noun, name) = match self {
            Obstacle::LibraryPanel => return f.write_str("library panels are not supported"),
            Obstacle::NoQuery => return f.write_str("it has no query"),
            Obstacle::PanelType(name) => ("panel type", name),
            Obstacle::DataSource(name) => ("data source", name),
            Obstacle::Transformation(name) => ("transformation", name),
            Obstacle::Calculation(name) => ("calculation", name),
        };
        write!(f, "the {noun} {name} is not supported")
    }
}

/// A panel that the console cannot draw.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct UnsupportedPanel {
    pub title: String,
    #[serde(flatten)]
    pub obstacle: Obstacle,
}

impl fmt::Display for UnsupportedPanel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let title = if self.title.is_empty() { "Untitled" } else { &self.title };
        write!(f, "{title}: {}", self.obstacle)
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn check_type(panel: &Value) -> Result<(), Obstacle> {
    let kind = text(&panel["type"]);
    let axis = text(&panel["xaxis"]["mode"]);

    match kind {
        "" if !panel["libraryPanel"].is_null() => Err(Obstacle::LibraryPanel),
        "" => Err(Obstacle::PanelType("(none)".into())),
        "graph" if !["", "time"].contains(&axis) => {
            Err(Obstacle::PanelType(format!("graph by {axis}")))
        }
        _ if PANEL_TYPES.contains(&kind) || CONVERTED_TYPES.contains(&kind) => Ok(()),
        _ => Err(Obstacle::PanelType(kind.into())),
    }
}

fn check_calculation(id: &Value) -> Result<(), Obstacle> {
    match text(id) {
        id if id.is_empty() || CALCULATIONS.contains(&id) => Ok(()),
        id => Err(Obstacle::Calculation(id.into())),
    }
}

fn check_transformation(transformation: &Value) -> Result<(), Obstacle> {
    let (id, options) = (text(&transformation["id"]), &transformation["options"]);
    if !TRANSFORMATIONS.contains(&id) {
        return Err(Obstacle::Transformation(id.into()));
    }

    for (_, option, allowed) in CHOICES.iter().filter(|(owner, ..)| *owner == id) {
        if let Some(value) = options[option].as_str().filter(|value| !allowed.contains(value)) {
            return Err(Obstacle::Transformation(format!("{id} with the {option} {value}")));
        }
    }

    let fields = options["fields"].as_object().into_iter().flat_map(|fields| fields.values());
    let aggregated = fields.filter(|field| field["operation"] == "aggregate");
    let aggregations = aggregated.flat_map(|field| items(field, "aggregations"));
    items(options, "reducers").iter().chain(aggregations).try_for_each(check_calculation)
}

impl Dashboard {
    /// Returns the plugin of a data source, if the dashboard says which it is.
    fn plugin_of<'a>(&'a self, source: &'a Value) -> &'a str {
        let Some(reference) = source.as_str() else { return text(&source["type"]) };
        let Some(name) = reference.strip_prefix('$') else { return "" };
        let is_named = |one: &&Value| one["name"] == name.trim_matches(['{', '}']);

        let inputs = items(&self.0, "__inputs").iter().filter(is_named);
        let variables = items(&self.0["templating"], "list").iter().filter(is_named);
        let sources = variables.filter(|variable| variable["type"] == "datasource");

        let mut plugins =
            inputs.map(|one| &one["pluginId"]).chain(sources.map(|one| &one["query"]));
        plugins.next().map_or("", text)
    }

    fn check_panel(&self, panel: &Value) -> Result<(), Obstacle> {
        check_type(panel)?;
        if panel["type"] == "text" {
            return Ok(());
        }

        let targets = || items(panel, "targets").iter().filter(|target| target["hide"] != true);
        for owner in [panel].into_iter().chain(targets()) {
            let plugin = self.plugin_of(&owner["datasource"]);
            let is_served = ["prometheus", "victoria"].iter().any(|name| plugin.contains(name))
                || ["", "datasource", "loki"].contains(&plugin)
                || plugin.starts_with('$');
            if !is_served {
                return Err(Obstacle::DataSource(plugin.into()));
            }
        }
        if targets().all(|target| text(&target["expr"]).trim().is_empty()) {
            return Err(Obstacle::NoQuery);
        }

        let is_applied =
            |one: &&Value| one["disabled"] != true && ["", "series"].contains(&text(&one["topic"]));
        let transformations = items(panel, "transformations").iter();
        transformations.filter(is_applied).try_for_each(check_transformation)?;

        let reduction = &panel["options"]["reduceOptions"];
        let reduces = ["bargauge", "gauge", "piechart", "stat"].contains(&text(&panel["type"]));
        if reduces && reduction["values"] != true {
            check_calculation(&reduction["calcs"][0])?;
        }
        Ok(())
    }

    /// Returns the panels that the console cannot draw, in reading order.
    pub fn unsupported_panels(&self) -> Vec<UnsupportedPanel> {
        let panels = layout::read(&self.0).into_iter().flat_map(|section| section.panels);
        let unsupported = panels.filter_map(|layout::Panel { json, .. }| {
            let obstacle = self.check_panel(&json).err()?;
            let title =
                json["title"].as_str().unwrap_or_else(|| text(&json["libraryPanel"]["name"]));
            Some(UnsupportedPanel { title: title.into(), obstacle })
        });
        unsupported.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dashboard::BUILTIN_DASHBOARDS;
    use serde_json::json;

    fn obstacle(changes: Value) -> Option<String> {
        let mut panel = json!({"type": "stat", "targets": [{"expr": "up"}]});
        panel.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let dashboard = Dashboard(json!({
            "__inputs": [{"name": "DS", "pluginId": "influxdb"}],
            "templating": {"list": [{"name": "logs", "type": "datasource", "query": "loki"}]},
            "panels": [{"type": "row", "collapsed": true, "panels": [panel]}],
        }));
        dashboard.unsupported_panels().pop().map(|panel| panel.obstacle.to_string())
    }

    #[test]
    fn each_obstacle_is_named() {
        let window = json!({"id": "calculateField", "options": {"mode": "windowFunctions"}});
        for (changes, words) in [
            (json!({"type": "geomap"}), "the panel type geomap"),
            (json!({"type": "graph", "xaxis": {"mode": "series"}}), "graph by series"),
            (json!({"type": null, "libraryPanel": {}}), "library panels"),
            (json!({"datasource": "${DS}"}), "the data source influxdb"),
            (json!({"targets": [{"datasource": {"type": "jaeger"}}]}), "the data source jaeger"),
            (json!({"targets": [{"expr": "up", "hide": true}]}), "no query"),
            (json!({"transformations": [{"id": "transpose"}]}), "the transformation transpose"),
            (json!({"transformations": [window]}), "with the mode windowFunctions"),
            (json!({"options": {"reduceOptions": {"calcs": ["p95"]}}}), "the calculation p95"),
        ] {
            assert!(obstacle(changes).is_some_and(|found| found.contains(words)), "{words}");
        }
    }

    #[test]
    fn supported_panels_are_not_named() {
        for changes in [
            json!({"type": "logs", "datasource": "$logs"}),
            json!({"type": "text", "targets": [], "datasource": "${DS}"}),
            json!({"transformations": [{"id": "transpose", "disabled": true}]}),
        ] {
            assert_eq!(obstacle(changes), None);
        }
        for (_, text) in BUILTIN_DASHBOARDS {
            assert_eq!(Dashboard::parse(text.as_bytes()).unwrap().unsupported_panels(), []);
        }
    }
}
