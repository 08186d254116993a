//! Tracks an instance's health reports. They double as heartbeats for a phi accrual failure
//! detector.

use crate::CliResult;
use clap::Args;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use synod_client::Client;
use synod_kv_coordination::{HealthReport, PhiDetector, PhiOptions, report_key};
use tokio::sync::mpsc;

/// Polling interval for missed reports.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Delay before watching the reports again after an error.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// How the rhythm of reports is judged.
#[derive(Args, Clone)]
pub struct PhiFlags {
    /// Phi threshold at which an instance's reports (--check ttl:) count as stopped before their
    /// TTL expires. At 3, one in 1,000 suspicions is wrong; 0 waits for the TTL
    #[arg(long, default_value_t = 8.0, value_name = "PHI", value_parser = parse_phi)]
    phi: f64,
    /// Extra silence, beyond the usual interval, that is tolerated before suspicion rises
    #[arg(long, default_value_t = 200, value_name = "MS")]
    phi_pause: u64,
}

fn parse_phi(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(phi) if phi >= 0.0 => Ok(phi),
        _ => Err("a non-negative number".into()),
    }
}

impl PhiFlags {
    /// Disables the phi detector, so that only the TTL applies.
    pub fn off() -> PhiFlags {
        PhiFlags { phi: 0.0, phi_pause: 0 }
    }

    fn options(&self) -> PhiOptions {
        PhiOptions {
            threshold: if self.phi > 0.0 { self.phi } else { f64::INFINITY },
            acceptable_pause_ms: self.phi_pause as f64,
            ..PhiOptions::default()
        }
    }
}

struct ReportState {
    started: Instant,
    last: Option<(u64, HealthReport)>,
    /// The failure message, if the instance has stopped reporting.
    silence_message: Option<String>,
    detector: PhiDetector,
}

/// An instance's reports.
#[derive(Clone)]
pub struct HealthReports(Arc<Mutex<ReportState>>);

impl HealthReports {
    /// Starts watching an instance's reports. Earlier reports are ignored.
    pub fn watch(client: &Client, service: &str, instance: &str, phi: &PhiFlags) -> HealthReports {
        let detector = PhiDetector::new(phi.options());
        let state =
            ReportState { started: Instant::now(), last: None, silence_message: None, detector };
        let reports = HealthReports(Arc::new(Mutex::new(state)));
        let mut updates = client.follow(&report_key(service, instance));
        let shared_reports = reports.clone();
        synod_task::spawn(async move {
            loop {
                match updates.next().await {
                    Ok(value) => shared_reports.record(HealthReport::decode(&value)),
                    Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                }
            }
        });
        reports
    }

    fn state(&self) -> MutexGuard<'_, ReportState> {
        self.0.lock().unwrap_or_else(|e| e.into_inner())
    }

    pub(crate) fn record(&self, report: Option<HealthReport>) {
        let Some(report) = report else { return };
        let mut state = self.state();
        let now = state.started.elapsed().as_millis() as u64;
        state.detector.record_heartbeat(now);
        state.last = Some((now, report));
        state.silence_message = None;
    }

    /// Returns a channel that receives a message each time the instance stops reporting, or never
    /// if `ttl` is `None`. One message is conclusive, because the detector already accounts for
    /// uncertainty.
    pub fn silences(&self, ttl: Option<Duration>) -> mpsc::Receiver<String> {
        let (tx, rx) = mpsc::channel(1);
        let heartbeats = self.clone();
        synod_task::spawn(async move {
            let Some(ttl) = ttl else { return tx.closed().await };
            let mut notified = false;
            while !tx.is_closed() {
                tokio::time::sleep(POLL_INTERVAL).await;
                let silence = heartbeats.state().silence(ttl);
                let was_notified = std::mem::replace(&mut notified, silence.is_some());
                if let Some(error) = silence.filter(|_| !was_notified)
                    && tx.send(error).await.is_err()
                {
                    return;
                }
            }
        });
        rx
    }

    /// Returns the last report's message if that report is healthy and recent, or else an error.
    pub fn verdict(&self, ttl: Duration) -> CliResult<String> {
        let mut state = self.state();
        let Some((_, report)) = &state.last else {
            return Err("no health report received yet".into());
        };
        if !report.healthy {
            return Err(if report.message.is_empty() {
                "the instance reports that it is unhealthy".into()
            } else {
                format!("it reports: {}", report.message)
            });
        }
        let message = report.message.clone();
        state.silence(ttl).map_or(Ok(message), Err)
    }
}

impl ReportState {
    /// Returns why the instance counts as silent, if it does. The first message is kept.
    fn silence(&mut self, ttl: Duration) -> Option<String> {
        let now = self.started.elapsed().as_millis() as u64;
        let silence_ms = now.saturating_sub(self.last.as_ref()?.0);
        if self.silence_message.is_none() {
            if u128::from(silence_ms) > ttl.as_millis() {
                self.silence_message = Some(format!("no report for {silence_ms} ms"));
            } else if self.detector.is_suspect(now) {
                let phi = self.detector.phi(now);
                self.silence_message = Some(format!(
                    "the instance has sent no report for {silence_ms} ms, which is unusually long (failure detector: phi {phi:.1})"
                ));
            }
        }
        self.silence_message.clone()
    }
}
