//! A dashboard's panels by row, in Grafana's grid.
//!
//! **Invariant**: the panels of a section are in reading order, which is also the order in which the
//! console draws them.

use super::items;
use serde_json::{Value, json};

const COLUMNS: usize = 24;
const DEFAULT_WIDTH: usize = 12;
const DEFAULT_HEIGHT: usize = 8;
/// Bounds for the numbers of an imported file, in grid units.
const HEIGHT_MAX: usize = 200;
const TOP_MAX: usize = 1 << 20;
/// The height of a grid unit, and the default height of a row before Grafana 5, in pixels.
const UNIT_PX: f64 = 38.0;
const LEGACY_HEIGHT_PX: f64 = 250.0;

/// Reads a number, which old dashboards may store as text such as `250px`.
fn number(value: &Value) -> Option<f64> {
    value.as_f64().or_else(|| value.as_str()?.trim_end_matches("px").trim().parse().ok())
}

fn within(value: Option<f64>, default: usize, low: usize, high: usize) -> usize {
    value.map_or(default, |value| value.round() as usize).clamp(low, high)
}

pub(super) struct Panel {
    /// The JSON pointer to the panel in the dashboard that it was read from.
    pub pointer: String,
    pub json: Value,
    x: usize,
    /// Counts from the top of its section.
    y: usize,
    width: usize,
    height: usize,
}

impl Panel {
    pub fn new(pointer: String, json: Value) -> Panel {
        let grid = |field: &str| number(&json["gridPos"][field]);
        let width = within(grid("w"), DEFAULT_WIDTH, 1, COLUMNS);
        let height = within(grid("h"), DEFAULT_HEIGHT, 1, HEIGHT_MAX);
        let (x, y) = (within(grid("x"), 0, 0, COLUMNS - width), within(grid("y"), 0, 0, TOP_MAX));

        Panel { pointer, json, x, y, width, height }
    }

    /// Reads a panel from before Grafana 5, whose rows have twelve columns.
    fn legacy(pointer: String, json: &Value, row: &Value) -> Panel {
        let span = number(&json["span"]).map(|span| 2.0 * span);
        let pixels = number(&json["height"]).or_else(|| number(&row["height"]));
        let units = pixels.unwrap_or(LEGACY_HEIGHT_PX) / UNIT_PX;

        Panel {
            width: within(span, DEFAULT_WIDTH, 1, COLUMNS),
            height: within(Some(units), DEFAULT_HEIGHT, 1, HEIGHT_MAX),
            ..Panel::new(pointer, json.clone())
        }
    }
}

/// A row, or the panels before the first row.
#[derive(Default)]
pub(super) struct Section {
    row: Option<Value>,
    pub panels: Vec<Panel>,
}

impl Section {
    /// Places each panel from `first` on at the first free position after the panel before it.
    pub fn reflow(&mut self, first: usize) {
        let mut bottoms = [0; COLUMNS];
        let (mut x, mut y) = (0, 0);

        for (index, panel) in self.panels.iter_mut().enumerate() {
            if index >= first {
                let is_free = |x: usize, y: usize| {
                    let columns = bottoms.get(x..x + panel.width);
                    columns.is_some_and(|columns| columns.iter().all(|bottom| *bottom <= y))
                };
                while !is_free(x, y) {
                    (x, y) = if x < COLUMNS { (x + 1, y) } else { (0, y + 1) };
                }
                (panel.x, panel.y) = (x, y);
            }

            (x, y) = (panel.x + panel.width, panel.y);
            for bottom in &mut bottoms[panel.x..x] {
                *bottom = (*bottom).max(y + panel.height);
            }
        }
    }

    /// Replaces a panel, which keeps its position unless its size changes.
    pub fn replace(&mut self, index: usize, panel: Panel) {
        let old = &mut self.panels[index];
        if (old.width, old.height) == (panel.width, panel.height) {
            old.json = panel.json;
        } else {
            *old = panel;
            self.reflow(index);
        }
    }
}

/// Returns the objects in a parent's array `panels`, with their pointers.
fn children<'a>(parent: &'a Value, pointer: &'a str) -> impl Iterator<Item = (String, &'a Value)> {
    let all = items(parent, "panels").iter().enumerate().filter(|(_, json)| json.is_object());
    all.map(move |(index, json)| (format!("{pointer}/panels/{index}"), json))
}

/// Leaves out the copies of repeated panels, which Grafana saves too, and makes again.
fn in_reading_order(parent: &Value, pointer: &str) -> Vec<Panel> {
    let originals = children(parent, pointer).filter(|(_, json)| json["repeatPanelId"].is_null());
    let mut panels = Vec::from_iter(originals.map(|(at, json)| Panel::new(at, json.clone())));

    panels.sort_by_key(|panel| (panel.y, panel.x));
    panels
}

fn legacy_sections(rows: &[Value]) -> impl Iterator<Item = Section> {
    let needs_heading = |row: &Value| {
        row["showTitle"] == true || row["collapse"] == true || row["repeat"].is_string()
    };
    let has_headings = rows.iter().any(needs_heading);

    rows.iter().enumerate().map(move |(index, row)| {
        let pointer = format!("/rows/{index}");
        let panels = children(row, &pointer).map(|(at, json)| Panel::legacy(at, json, row));
        let heading = json!({
            "type": "row", "title": row["title"], "repeat": row["repeat"],
            "collapsed": row["collapse"] == true,
        });

        let mut section =
            Section { row: has_headings.then_some(heading), panels: panels.collect() };
        section.reflow(0);
        section
    })
}

/// Returns a dashboard's sections. There is at least one.
pub(super) fn read(dashboard: &Value) -> Vec<Section> {
    let mut sections = Vec::new();
    let mut current = Section::default();
    for panel in in_reading_order(dashboard, "") {
        if panel.json["type"] == "row" {
            let panels = in_reading_order(&panel.json, &panel.pointer);
            sections
                .push(std::mem::replace(&mut current, Section { row: Some(panel.json), panels }));
        } else {
            current.panels.push(panel);
        }
    }
    sections.push(current);

    for section in &mut sections {
        let top = section.panels.iter().map(|panel| panel.y).min().unwrap_or(0);
        section.panels.iter_mut().for_each(|panel| panel.y -= top);

        if section.panels.iter().any(|panel| !panel.json["gridPos"].is_object()) {
            section.reflow(0);
        }
    }

    sections.extend(legacy_sections(items(dashboard, "rows")));
    sections
}

/// Replaces a dashboard's panels. The result has the format of Grafana 5 and later.
pub(super) fn write(dashboard: &mut Value, sections: Vec<Section>) {
    let mut all = Vec::new();
    let mut top = 0;

    for Section { row, panels } in sections {
        let heading = json!({"x": 0, "y": top, "w": COLUMNS, "h": 1});
        top += usize::from(row.is_some());

        let height = panels.iter().map(|panel| panel.y + panel.height).max().unwrap_or(0);
        let mut placed = Vec::new();
        for Panel { mut json, x, y, width, height, .. } in panels {
            json["gridPos"] = json!({"x": x, "y": top + y, "w": width, "h": height});
            placed.push(json);
        }

        // A collapsed row holds its panels, and takes no room for them.
        let is_collapsed = row.as_ref().is_some_and(|row| row["collapsed"] == true);
        if let Some(mut row) = row {
            row["gridPos"] = heading;
            row["panels"] = if is_collapsed { std::mem::take(&mut placed) } else { vec![] }.into();
            all.push(row);
        }
        all.extend(placed);
        top += if is_collapsed { 0 } else { height };
    }

    dashboard["panels"] = all.into();
    if let Some(fields) = dashboard.as_object_mut() {
        fields.remove("rows");
    }
}
