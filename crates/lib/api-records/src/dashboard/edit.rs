//! The changes that the console's editor makes to a dashboard.
//!
//! **Invariants**
//! - An edit keeps every field that it does not name, so options that only Grafana knows survive.
//! - An edit that fails changes nothing.

use super::layout::{self, Panel, Section};
use super::{Dashboard, DashboardError, TITLE_CHARS_MAX};
use serde::Deserialize;
use serde_json::{Map, Value, json};

/// One change. `at` and `to` are JSON pointers to panels, such as `/panels/2`, which are valid for one
/// revision of the dashboard. A panel's `gridPos` gives only its size.
#[derive(Deserialize, Clone, Debug)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
pub enum Edit {
    /// Appends a panel.
    Add {
        panel: Map<String, Value>,
    },
    Replace {
        at: String,
        panel: Map<String, Value>,
    },
    /// Gives a panel the place of another in the reading order.
    Move {
        at: String,
        to: String,
    },
    Remove {
        at: String,
    },
    Retitle {
        title: String,
    },
}

impl Edit {
    /// Returns the edit that appends a graph of one PromQL query.
    pub fn add_graph(title: &str, query: &str, unit: &str) -> Edit {
        let fields = [
            ("type", json!("timeseries")),
            ("title", json!(title)),
            ("fieldConfig", json!({"defaults": {"unit": unit}, "overrides": []})),
            ("targets", json!([{"refId": "A", "expr": query}])),
        ];
        Edit::Add { panel: fields.into_iter().map(|(name, value)| (name.into(), value)).collect() }
    }
}

/// Returns the indexes of a panel's section, and of the panel in it.
fn find(sections: &[Section], pointer: &str) -> Result<(usize, usize), DashboardError> {
    let position = |(number, section): (usize, &Section)| {
        Some((number, section.panels.iter().position(|panel| panel.pointer == pointer)?))
    };
    let found = sections.iter().enumerate().find_map(position);
    found.ok_or_else(|| DashboardError::NoSuchPanel(pointer.into()))
}

fn new_panel(fields: Map<String, Value>) -> Result<Panel, DashboardError> {
    let json = Value::Object(fields);

    // A row would take over the panels after it, and a copy would never be drawn.
    let is_plain = json["type"].as_str().is_some_and(|kind| kind != "row")
        && json["panels"].is_null()
        && json["repeatPanelId"].is_null();
    if !is_plain {
        return Err(DashboardError::InvalidPanel);
    }

    Ok(Panel::new(String::new(), json))
}

fn take(section: &mut Section, index: usize) -> Panel {
    let panel = section.panels.remove(index);
    section.reflow(index);
    panel
}

fn insert(section: &mut Section, index: usize, panel: Panel) {
    section.panels.insert(index, panel);
    section.reflow(index);
}

impl Dashboard {
    /// Applies an edit. The panels that follow a new, moved, resized or removed one in its row close up.
    pub fn apply(&mut self, edit: Edit) -> Result<(), DashboardError> {
        let mut sections = layout::read(&self.0);

        match edit {
            Edit::Add { panel } => {
                let mut panel = new_panel(panel)?;
                let ids = self.panels().into_iter().filter_map(|panel| panel["id"].as_u64());
                panel.json["id"] = ids.max().unwrap_or(0).saturating_add(1).into();

                let last = sections.len() - 1;
                let end = sections[last].panels.len();
                insert(&mut sections[last], end, panel);
            }
            Edit::Replace { at, panel } => {
                let (section, index) = find(&sections, &at)?;
                sections[section].replace(index, new_panel(panel)?);
            }
            Edit::Move { at, to } => {
                let (source, index) = find(&sections, &at)?;
                let (target, place) = find(&sections, &to)?;

                let panel = take(&mut sections[source], index);
                insert(&mut sections[target], place, panel);
            }
            Edit::Remove { at } => {
                let (section, index) = find(&sections, &at)?;
                take(&mut sections[section], index);
            }
            Edit::Retitle { title } => {
                if title.trim().is_empty() || title.chars().count() > TITLE_CHARS_MAX {
                    return Err(DashboardError::InvalidTitle);
                }

                self.0["title"] = title.into();
                return Ok(());
            }
        }

        layout::write(&mut self.0, sections);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn panel(title: &str, [x, y, w, h]: [u64; 4]) -> Value {
        json!({"type": "stat", "title": title, "gridPos": {"x": x, "y": y, "w": w, "h": h}})
    }

    fn apply(dashboard: &mut Dashboard, edit: Value) -> Result<(), DashboardError> {
        dashboard.apply(serde_json::from_value(edit).unwrap())
    }

    /// Lists each panel's title and position, with the rows.
    fn places(dashboard: &Dashboard) -> String {
        let place = |panel: &Value| {
            let grid = &panel["gridPos"];
            format!("{} {},{}", panel["title"].as_str().unwrap(), grid["x"], grid["y"])
        };
        Vec::from_iter(dashboard.panels().into_iter().map(place)).join("; ")
    }

    #[test]
    fn panels_fill_the_grid_and_close_up() {
        let mut dashboard = Dashboard::new("a");
        for title in ["a", "b", "c"] {
            dashboard.apply(Edit::add_graph(title, "up", "short")).unwrap();
        }
        assert_eq!(places(&dashboard), "a 0,0; b 12,0; c 0,8");

        for (edit, expected) in [
            (json!({"kind": "move", "at": "/panels/2", "to": "/panels/0"}), "c 0,0; a 12,0; b 0,8"),
            (json!({"kind": "move", "at": "/panels/0", "to": "/panels/1"}), "a 0,0; c 12,0; b 0,8"),
            (
                json!({"kind": "replace", "at": "/panels/0", "panel": panel("A", [9, 9, 24, 3])}),
                "A 0,0; c 0,3; b 12,3",
            ),
            (json!({"kind": "remove", "at": "/panels/1"}), "A 0,0; b 0,3"),
        ] {
            apply(&mut dashboard, edit).unwrap();
            assert_eq!(places(&dashboard), expected);
        }
    }

    #[test]
    fn edit_keeps_other_positions_and_unknown_fields() {
        let mut gapped = panel("b", [18, 0, 6, 4]);
        gapped["links"] = json!(["kept"]);
        let mut dashboard =
            Dashboard(json!({"uid": "u", "panels": [panel("a", [3, 0, 6, 4]), gapped]}));

        let edit = json!({"kind": "replace", "at": "/panels/0", "panel": panel("A", [0, 0, 6, 4])});
        apply(&mut dashboard, edit).unwrap();

        assert_eq!(dashboard.0, json!({"uid": "u", "panels": [panel("A", [3, 0, 6, 4]), gapped]}));
    }

    #[test]
    fn panel_moves_out_of_a_collapsed_row() {
        let inside = [panel("b", [0, 5, 12, 4]), panel("c", [12, 5, 12, 4])];
        let row = json!({"type": "row", "title": "R", "collapsed": true, "gridPos": {"y": 4}, "panels": inside});
        let mut dashboard = Dashboard(json!({"panels": [row, panel("a", [0, 0, 24, 4])]}));

        let edit = json!({"kind": "move", "at": "/panels/0/panels/0", "to": "/panels/1"});
        apply(&mut dashboard, edit).unwrap();

        assert_eq!(places(&dashboard), "b 0,0; a 0,4; R 0,8; c 0,9");
        assert_eq!(dashboard.0["panels"][2]["panels"][0]["title"], "c");
    }

    #[test]
    fn legacy_rows_become_a_grid() {
        let old = |title: &str| json!({"type": "graph", "title": title, "span": 4});
        let row = json!({"title": "R", "showTitle": true, "height": "190px", "panels": [old("a"), old("b"), old("c")]});
        let mut dashboard = Dashboard(json!({"rows": [row]}));

        apply(&mut dashboard, json!({"kind": "remove", "at": "/rows/0/panels/1"})).unwrap();

        assert_eq!(places(&dashboard), "R 0,0; a 0,1; c 8,1");
        assert_eq!(dashboard.0["panels"][1]["gridPos"]["h"], 5);
        assert_eq!(dashboard.0.get("rows"), None);
    }

    #[test]
    fn absurd_positions_are_bounded() {
        let wild = json!({"type": "stat", "title": "a", "gridPos": {"x": -4, "y": 1e300, "w": 99, "h": 1e300}});
        let mut dashboard = Dashboard(json!({"panels": [wild, 7, null]}));

        dashboard.apply(Edit::add_graph("b", "up", "")).unwrap();

        assert_eq!(places(&dashboard), "a 0,0; b 0,200");
    }

    #[test]
    fn invalid_edit_changes_nothing() {
        let before = Dashboard(json!({"panels": [panel("a", [0, 0, 6, 4])]}));
        for edit in [
            json!({"kind": "remove", "at": "/panels/1"}),
            json!({"kind": "remove", "at": ""}),
            json!({"kind": "move", "at": "/panels/0", "to": "/title"}),
            json!({"kind": "add", "panel": {"type": "row"}}),
            json!({"kind": "replace", "at": "/panels/0", "panel": {}}),
            json!({"kind": "retitle", "title": " "}),
        ] {
            let mut dashboard = before.clone();
            assert!(apply(&mut dashboard, edit.clone()).is_err(), "{edit}");
            assert_eq!(dashboard, before);
        }
    }
}
