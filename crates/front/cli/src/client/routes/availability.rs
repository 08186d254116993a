//! `synod route availability`: the availability, latency and error budget of routes.

use crate::CliResult;
use crate::client::notify::{Node, check_status, parse};
use crate::client::{ConnectArgs, table};
use clap::Args;
use serde_json::json;
use synod_api_records::availability::{AVAILABILITY_PATH, Objective, Period, Report, RouteReport};
use synod_api_records::routes::{ROUTES, route_key};
use synod_cli_base::{note, printable};

#[derive(Args)]
pub(super) struct AvailabilityArgs {
    /// Show this route's last 13 months, instead of the last 30 days of all routes
    #[arg(value_name = "HOST[/PATH]")]
    route: Option<String>,
    /// Show the route's last 30 days, one by one
    #[arg(long, requires = "route")]
    days: bool,
}

fn cells(route: &RouteReport, period: &Period) -> [String; 6] {
    let objective = route.objective.as_deref().and_then(|text| Objective::parse(text).ok());
    let failed =
        match objective.map_or(0, |it| it.bad(&period.outcomes).saturating_sub(period.failed)) {
            0 => period.failed.to_string(),
            late => format!("{} (+{late} late)", period.failed),
        };

    let or_dash = |text: &String| if text.is_empty() { "-".into() } else { text.clone() };
    let budget = |left: f64| match left {
        0.0.. => format!("{:.0} %", (100.0 * left).floor()),
        _ => format!("none (spent {:.1} times)", 1.0 - left),
    };
    [
        period.requests.to_string(),
        failed,
        or_dash(&period.availability),
        or_dash(&period.p50),
        or_dash(&period.p99),
        period.budget_left.map_or("-".into(), budget),
    ]
}

fn print_all(routes: &[RouteReport]) {
    let row = |route: &RouteReport| {
        let [requests, failed, availability, p50, p99, budget] = cells(route, &route.last_30_days);
        let past = if route.is_past { " (earlier)" } else { "" };
        let objective = route.objective.clone().unwrap_or("-".into());
        let service = format!("{}{past}", route.service);
        [route.route.clone(), service, requests, failed, availability, p50, p99, objective, budget]
    };
    table::print(
        [
            "ROUTE",
            "SERVICE",
            "REQUESTS",
            "FAILED",
            "30 DAYS",
            "P50",
            "P99",
            "OBJECTIVE",
            "BUDGET LEFT",
        ],
        routes.iter().map(row),
    );
}

fn print_periods(route: &RouteReport, by_day: bool) {
    let objective = route.objective.as_ref().map(|text| format!(", with the objective {text}"));
    let title = format!("{} -> {}{}", route.route, route.service, objective.unwrap_or_default());
    println!("{}", printable(&title));

    let (heading, periods) =
        if by_day { ("DAY (UTC)", &route.days) } else { ("MONTH (UTC)", &route.months) };
    if periods.is_empty() {
        return println!("no request is recorded");
    }

    let row = |period: &Period| {
        let [requests, failed, availability, p50, p99, budget] = cells(route, period);
        [period.name.clone(), requests, failed, availability, p50, p99, budget]
    };
    table::print(
        [heading, "REQUESTS", "FAILED", "AVAILABILITY", "P50", "P99", "BUDGET LEFT"],
        periods.iter().rev().map(row),
    );
}

impl AvailabilityArgs {
    pub(super) async fn run(&self, connect: &ConnectArgs) -> CliResult {
        let (_, report) = Node::list(connect, AVAILABILITY_PATH, check_status).await?;
        let mut report: Report = parse(&report)?;
        report.warnings.iter().for_each(|warning| note(warning));

        if let Some(route) = &self.route {
            let key = route_key(route)?;
            report.routes.retain(|one| one.route == key[ROUTES.len()..]);
            if report.routes.is_empty() {
                return Err(format!("route {route} not found; see `synod route availability`"));
            }
        }

        if connect.is_json() {
            println!("{}", json!(report));
        } else if self.route.is_some() {
            report.routes.iter().for_each(|route| print_periods(route, self.days));
        } else if report.routes.is_empty() {
            connect.print_hint("there are no routes; see `synod route set`");
        } else {
            print_all(&report.routes);
        }
        Ok(())
    }
}
