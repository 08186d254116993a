//! Tracks an instance's health reports. They double as heartbeats for a phi accrual failure
//! detector.

use crate::Outcome;
use clap::Args;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use synod_client::Client;
use synod_coord::{PhiDetector, PhiOptions, Report, report_key};
use tokio::sync::mpsc;

/// Polling interval for missed reports.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Delay before watching the reports again after an error.
const AFTER_FAILURE: Duration = Duration::from_millis(200);

/// How the rhythm of reports is judged.
#[derive(Args, Clone)]
pub struct PhiFlags {
    /// How sure one must be that an instance's reports (--check ttl:) have stopped, before
    /// their time to live is over: at 3, wrong once in 1,000 late reports; 0: wait for that
    #[arg(long, default_value_t = 8.0, value_name = "PHI", value_parser = parse_phi)]
    phi: f64,
    /// A silence that is longer than usual by so much is no sign yet
    #[arg(long, default_value_t = 200, value_name = "MS")]
    phi_pause: u64,
}

fn parse_phi(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(phi) if phi >= 0.0 => Ok(phi),
        _ => Err("a number that is not negative".into()),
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

struct Heard {
    begun: Instant,
    last: Option<(u64, Report)>,
    /// The failure message, if the instance has stopped reporting.
    silent: Option<String>,
    rhythm: PhiDetector,
}

/// An instance's reports.
#[derive(Clone)]
pub struct Reports(Arc<Mutex<Heard>>);

impl Reports {
    /// Starts watching an instance's reports. Earlier reports are ignored.
    pub fn follow(client: &Client, service: &str, instance: &str, phi: &PhiFlags) -> Reports {
        let rhythm = PhiDetector::new(phi.options());
        let heard = Heard { begun: Instant::now(), last: None, silent: None, rhythm };
        let reports = Reports(Arc::new(Mutex::new(heard)));
        let mut written = client.follow(&report_key(service, instance));
        let all = reports.clone();
        tokio::spawn(async move {
            loop {
                match written.next().await {
                    Ok(value) => all.take(Report::decode(&value)),
                    Err(_) => tokio::time::sleep(AFTER_FAILURE).await,
                }
            }
        });
        reports
    }

    fn heard(&self) -> MutexGuard<'_, Heard> {
        self.0.lock().unwrap_or_else(|e| e.into_inner())
    }

    pub(crate) fn take(&self, report: Option<Report>) {
        let Some(report) = report else { return };
        let mut heard = self.heard();
        let now = heard.begun.elapsed().as_millis() as u64;
        heard.rhythm.heard(now);
        heard.last = Some((now, report));
        heard.silent = None;
    }

    /// Returns a channel that receives a message each time the instance stops reporting, or never
    /// if `ttl` is `None`. One message is conclusive, because the detector already accounts for
    /// uncertainty.
    pub fn silences(&self, ttl: Option<Duration>) -> mpsc::Receiver<String> {
        let (tx, rx) = mpsc::channel(1);
        let all = self.clone();
        tokio::spawn(async move {
            let Some(ttl) = ttl else { return tx.closed().await };
            let mut told = false;
            while !tx.is_closed() {
                tokio::time::sleep(LOOK_EVERY).await;
                let silent = all.heard().silence(ttl);
                let before = std::mem::replace(&mut told, silent.is_some());
                if let Some(why) = silent.filter(|_| !before)
                    && tx.send(why).await.is_err()
                {
                    return;
                }
            }
        });
        rx
    }

    /// Returns the last report's message if that report is healthy and recent, or else an error.
    pub fn judge(&self, ttl: Duration) -> Outcome<String> {
        let mut heard = self.heard();
        let Some((_, report)) = &heard.last else {
            return Err("it has not reported yet".into());
        };
        if !report.healthy {
            return Err(match report.why.is_empty() {
                true => "it reports that it is unhealthy".into(),
                false => format!("it reports: {}", report.why),
            });
        }
        let words = report.why.clone();
        heard.silence(ttl).map_or(Ok(words), Err)
    }
}

impl Heard {
    /// Returns why the instance counts as silent, if it does. The first message is kept.
    fn silence(&mut self, ttl: Duration) -> Option<String> {
        let now = self.begun.elapsed().as_millis() as u64;
        let silence = now.saturating_sub(self.last.as_ref()?.0);
        if self.silent.is_none() {
            if u128::from(silence) > ttl.as_millis() {
                self.silent = Some(format!("no report for {silence} ms"));
            } else if self.rhythm.is_suspect(now) {
                let phi = self.rhythm.phi(now);
                self.silent =
                    Some(format!("its reports have stopped for {silence} ms (phi {phi:.1})"));
            }
        }
        self.silent.clone()
    }
}
