//! Logs the start and end of commit throttling.

use crate::handle::MemberHandle;
use synod_base::Tick;
use synod_kv_replica::CellEvent;
use synod_kv_state::StoreBacklog;

/// Throttling counts as over once no commit has been throttled for this long.
const THROTTLE_END_MS: u64 = 2_000;

#[derive(Default)]
pub(crate) struct ThrottleTracker {
    started_at: Option<Tick>,
    last_throttled_at: Tick,
    total_us: u64,
}

impl ThrottleTracker {
    pub fn poll(&mut self, backlog: StoreBacklog, now: Tick, handle: &MemberHandle) {
        if std::mem::replace(&mut self.total_us, backlog.throttled_us) != backlog.throttled_us {
            self.last_throttled_at = now;
            if self.started_at.is_none() {
                self.started_at = Some(now);
                handle.log(CellEvent::Slowed { backlog, ended_ms: None });
            }
        } else if now.since(self.last_throttled_at) > THROTTLE_END_MS
            && let Some(since) = self.started_at.take()
        {
            let ended_ms = Some(self.last_throttled_at.since(since));
            handle.log(CellEvent::Slowed { backlog, ended_ms });
        }
    }
}
