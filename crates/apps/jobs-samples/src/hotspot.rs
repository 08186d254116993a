//! Reads what a HotSpot JVM publishes: its thread dumps, and its performance counters.

use crate::activity::pool_name;
use crate::frames::principal;
use crate::{Frame, RuntimeState, Stack};
use std::collections::BTreeMap;

/// Maximum frames that are read of one thread.
const FRAMES_MAX: usize = 256;
const COUNTERS_MAGIC: [u8; 4] = [0xca, 0xfe, 0xc0, 0xc0];

/// A thread of a dump, with the addresses of its monitors.
#[derive(Default)]
struct Entry<'a> {
    id: i32,
    stack: Stack,
    awaited: Option<&'a str>,
    locked: Vec<&'a str>,
}

impl<'a> Entry<'a> {
    /// Parses the line that begins a thread.
    fn begin(line: &str) -> Option<Entry<'a>> {
        let (name, rest) = line.strip_prefix('"')?.rsplit_once('"')?;
        let id = rest.split_once(" nid=")?.1.split(' ').next()?;
        let id = match id.strip_prefix("0x") {
            Some(hex) => i32::from_str_radix(hex, 16).ok()?,
            None => id.parse().ok()?,
        };

        let stack = Stack { thread: name.to_owned(), ..Stack::default() };
        Some(Entry { id, stack, ..Entry::default() })
    }

    fn read(&mut self, line: &'a str) {
        if let Some(frame) = line.strip_prefix("at ") {
            if self.stack.frames.len() < FRAMES_MAX {
                self.stack.frames.push(Frame::java(frame.split('(').next().unwrap_or(frame)));
            }
        } else if let Some(state) = line.strip_prefix("java.lang.Thread.State: ") {
            self.stack.state = match state.split(' ').next() {
                Some("BLOCKED") => RuntimeState::Blocked(String::new()),
                _ if state.ends_with("(sleeping)") => RuntimeState::Sleeping,
                Some("WAITING" | "TIMED_WAITING") => RuntimeState::Parked(String::new()),
                _ => RuntimeState::Unknown,
            };
        } else if let Some((verb, rest)) = line.split_once('<')
            && let Some((address, class)) = rest.split_once('>')
        {
            if verb == "- locked " {
                // A thread in `Object.wait` has released the monitor that it is listed with.
                self.locked.extend(Some(address).filter(|_| self.awaited != Some(address)));
                return;
            }

            self.awaited.get_or_insert(address);
            if let RuntimeState::Parked(on) = &mut self.stack.state {
                let class = class.trim_start_matches(" (a ").trim_end_matches(')');
                *on = class.rsplit('.').next().unwrap_or(class).to_owned();
            }
        }
    }

    fn as_holder(&self) -> String {
        let function = principal(&self.stack.frames).map(Frame::with_line);
        function.unwrap_or_else(|| pool_name(&self.stack.thread))
    }
}

/// Returns the stacks of a thread dump, by the threads' IDs in the JVM's PID namespace.
pub fn parse_dump(dump: &str) -> BTreeMap<i32, Stack> {
    let mut entries = Vec::new();
    // The report of a deadlock repeats the stacks of its threads.
    for line in dump.lines().take_while(|line| !line.starts_with("Found one Java-level")) {
        match (Entry::begin(line), entries.last_mut()) {
            (Some(entry), _) => entries.push(entry),
            (None, Some(entry)) => entry.read(line.trim_start()),
            (None, None) => {}
        }
    }

    let mut holders = BTreeMap::new();
    for entry in &entries {
        holders.extend(entry.locked.iter().map(|address| (*address, entry.as_holder())));
    }

    let finish = |Entry { id, mut stack, awaited, .. }| {
        if let RuntimeState::Blocked(holder) = &mut stack.state {
            *holder = awaited.and_then(|address| holders.get(address)).cloned().unwrap_or_default();
        }
        (id, stack)
    };
    entries.into_iter().map(finish).collect()
}

/// Returns the bytes from the value of a performance counter to the end of its entry.
fn counter<'a>(memory: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let number = |bytes: &[u8], at: usize| {
        Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?) as usize)
    };

    memory.starts_with(&COUNTERS_MAGIC).then_some(())?;
    let mut rest = memory.get(number(memory, 24)?..)?;
    loop {
        let (entry, later) = rest.split_at_checked(number(rest, 0)?)?;
        let found = entry.get(number(entry, 4)?..)?.split(|byte| *byte == 0).next()?;
        if found == name.as_bytes() {
            return entry.get(number(entry, 16)?..);
        }
        rest = later;
    }
}

/// Returns whether a JVM's performance counters say that it has started, and lets tools attach.
pub fn accepts_attach(counters: &[u8]) -> bool {
    let started = counter(counters, "sun.rt.vmInitDoneTime");
    let capabilities = counter(counters, "sun.rt.jvmCapabilities");

    started.is_some_and(|time| time.iter().take(8).any(|byte| *byte != 0))
        && capabilities.is_some_and(|flags| flags.starts_with(b"1"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DUMP: &str = r#"Full thread dump

"http-1" #12 prio=5 tid=0x01 nid=0x1f waiting on condition  [0x02]
   java.lang.Thread.State: TIMED_WAITING (sleeping)
	at java.lang.Thread.sleep(java.base@17/Native Method)
	at shop.Stock.refresh(Stock.java:9)
	- locked <0x0a> (a java.lang.Object)

"http-2" #13 [32] prio=5 tid=0x03 nid=32 waiting for monitor entry  [0x04]
   java.lang.Thread.State: BLOCKED (on object monitor)
	at shop.Stock.<init>(Stock.java:4)
	- waiting to lock <0x0a> (a java.lang.Object)

"idle" #14 prio=5 tid=0x05 nid=0x21 in Object.wait()  [0x06]
   java.lang.Thread.State: WAITING (on object monitor)
	at java.lang.Object.wait(java.base@17/Native Method)
	- waiting on <0x0a> (a java.lang.Object)
	at shop.Queue.take(Queue.java:2)
	- locked <0x0a> (a java.lang.Object)

Found one Java-level deadlock:
"http-2":
	at shop.Stock.again(Stock.java:4)
"#;

    #[test]
    fn a_blocked_thread_names_the_holder() {
        let stacks = parse_dump(DUMP);

        assert_eq!(stacks[&31].state, RuntimeState::Sleeping);
        assert_eq!(stacks[&32].state, RuntimeState::Blocked("Stock.refresh".into()));
        assert_eq!(stacks[&32].frames, [Frame::java("shop.Stock.<init>")]);
        assert_eq!(stacks[&33].state, RuntimeState::Parked("Object".into()));
        assert_eq!(stacks[&33].frames.len(), 2);
    }

    fn counters(started: u8, capabilities: u8) -> Vec<u8> {
        let mut memory = COUNTERS_MAGIC.to_vec();
        memory.resize(24, 0);
        memory.extend([32_u32, 2].map(u32::to_ne_bytes).concat());

        for (name, value) in
            [("sun.rt.vmInitDoneTime", started), ("sun.rt.jvmCapabilities", capabilities)]
        {
            let start = memory.len();
            memory.extend([56_u32, 20, 0, 0, 48].map(u32::to_ne_bytes).concat());
            memory.extend(name.bytes());
            memory.resize(start + 56, 0);
            memory[start + 48] = value;
        }
        memory
    }

    #[test]
    fn only_a_started_jvm_that_allows_it_is_attached_to() {
        let whole = counters(7, b'1');
        assert!(accepts_attach(&whole));
        assert!(!accepts_attach(&counters(0, b'1')) && !accepts_attach(&counters(7, b'0')));
        assert!((0..whole.len()).all(|length| !accepts_attach(&whole[..length])));
        assert!(!accepts_attach(&[&whole[..32], &[0; 64]].concat()), "an empty entry ends it");
    }
}
