//! Scenarios: the parameters that fully determine a run.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use synod_base::Rng;
use synod_consensus::Protocol;

/// A kind of fault.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fault {
    /// Messages are lost, duplicated, delayed and reordered.
    Storm,
    SlowLink,
    /// A node is cut off from all others.
    Isolate,
    /// A link drops all messages, in one or both directions.
    Cut,
    /// A process dies with its machine: unsynced sectors are lost, torn, reordered.
    Crash,
    /// A process dies just as it makes a decision (a vote, election, membership change or snapshot)
    /// and restarts immediately.
    CrashOnDecision,
    /// All machines lose power at once.
    Blackout,
    /// A process pauses and resumes.
    Pause,
    /// Clocks run at different rates, and jump forward.
    Clock,
    /// Syncs are slow.
    SlowDisk,
    /// A write or a sync fails.
    BadDisk,
    /// The disk is full, so creating files fails.
    FullDisk,
    /// A bit of the journal flips.
    Rot,
    /// Some key-value pairs of the state become unreadable.
    StateRot,
    /// A write is misdirected to the wrong location.
    MisdirectedWrite,
    /// A rolling restart into a release that writes a different journal version.
    Upgrade,
    /// A machine loses its disk and rejoins under another id.
    Replace,
    /// Leadership is handed over.
    Transfer,
    /// A connection closes while both ends are up. In-flight messages are lost.
    Close,
    /// A partial partition in which only one node reaches a majority (a star), or no node reaches
    /// all others (a chain). At the end, clients must be served while a star remains.
    Partial,
    /// At the end the clients must be served while a minority of the machines stays down.
    Minority,
    /// Clocks drift, within the bound that lease reads allow.
    Drift,
    /// A member, possibly the leader, is removed, and its machine rejoins as a new member.
    Members,
    /// An old copy of a machine's data is restored.
    OldCopy,
}

/// Every kind with its name on the command line.
const NAMES: [(Fault, &str); 24] = [
    (Fault::Storm, "storm"),
    (Fault::SlowLink, "slow-link"),
    (Fault::Isolate, "isolate"),
    (Fault::Cut, "cut"),
    (Fault::Crash, "crash"),
    (Fault::CrashOnDecision, "ambush"),
    (Fault::Blackout, "blackout"),
    (Fault::Pause, "pause"),
    (Fault::Clock, "clock"),
    (Fault::SlowDisk, "slow-disk"),
    (Fault::BadDisk, "bad-disk"),
    (Fault::FullDisk, "full-disk"),
    (Fault::Rot, "rot"),
    (Fault::StateRot, "state-rot"),
    (Fault::MisdirectedWrite, "astray"),
    (Fault::Upgrade, "upgrade"),
    (Fault::Replace, "replace"),
    (Fault::Transfer, "transfer"),
    (Fault::Close, "close"),
    (Fault::Partial, "partial"),
    (Fault::Minority, "minority"),
    (Fault::Drift, "drift"),
    (Fault::Members, "members"),
    (Fault::OldCopy, "old-copy"),
];

/// The set of fault kinds enabled for a run.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Faults(pub BTreeSet<Fault>);

impl Faults {
    /// Returns all kinds.
    pub fn all() -> Faults {
        Faults(NAMES.iter().map(|(f, _)| *f).collect())
    }

    /// Returns only crashes and slow links.
    pub fn light() -> Faults {
        Faults([Fault::Crash, Fault::SlowLink].into())
    }

    /// Returns whether this kind is enabled.
    pub fn contains(&self, fault: Fault) -> bool {
        self.0.contains(&fault)
    }
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("none");
        }
        if *self == Faults::all() {
            return f.write_str("all");
        }
        let names = NAMES.iter().filter(|(k, _)| self.contains(*k)).map(|(_, n)| *n);
        f.write_str(&names.collect::<Vec<_>>().join(","))
    }
}

impl FromStr for Faults {
    type Err = String;

    fn from_str(s: &str) -> Result<Faults, String> {
        match s {
            "all" => return Ok(Faults::all()),
            "none" => return Ok(Faults::default()),
            "light" => return Ok(Faults::light()),
            _ => {}
        }
        let parse_name = |word: &str| {
            let found = NAMES.iter().find(|(_, n)| *n == word).map(|(f, _)| *f);
            found.ok_or_else(|| {
                let names: Vec<_> = NAMES.iter().map(|(_, n)| *n).collect();
                format!("no kind of fault {word:?}: all, none, light, or of {}", names.join(", "))
            })
        };
        Ok(Faults(s.split(',').map(parse_name).collect::<Result<_, _>>()?))
    }
}

/// The parameters that fully determine a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scenario {
    /// The consensus protocol.
    pub protocol: Protocol,
    /// Number of machines, typically 1, 3, 5 or 7.
    pub nodes: u64,
    /// The source of all randomness.
    pub seed: u64,
    /// The enabled fault kinds.
    pub faults: Faults,
    /// Number of clients, each with one request at a time.
    pub clients: u64,
    /// Number of file clients, each with a cache.
    pub file_clients: u64,
    /// Number of users that write while their permissions change. 0 disables access control.
    pub writers: u64,
    /// Duration of the fault phase, in simulated ms. Afterwards the cluster must quiesce.
    pub ms: u64,
    /// Numbers of the scheduled faults to skip. Used for shrinking.
    pub skipped_faults: BTreeSet<usize>,
}

/// Returns whether a seed uses the newer fault kinds and limits. The other seeds do not, so that
/// regression seeds stay reproducible.
pub fn uses_newer_faults(seed: u64) -> bool {
    seed >= FIRST_SHORT_SEED || matches!(seed % 13, 0 | 1 | 2 | 5)
}

/// Runs from this seed on are shorter and have fewer clients, which covers more interleavings in
/// the same time.
const FIRST_SHORT_SEED: u64 = 10_000;

impl Scenario {
    /// Returns a seed's scenario. It has all fault kinds or a subset, so that each kind also runs
    /// without the others (swarm testing: Groce et al., ISSTA'12).
    pub fn from_seed(protocol: Protocol, nodes: u64, seed: u64) -> Scenario {
        let mut faults = Faults::all();
        // The seed's number alone selects this fault, so the other draws are unaffected.
        faults.0.remove(&Fault::OldCopy);
        // Enabled only for some seeds, to keep regression seeds reproducible.
        if !matches!(seed % 11, 1 | 7 | 10) {
            faults.0.retain(|f| {
                !matches!(f, Fault::StateRot | Fault::MisdirectedWrite | Fault::Upgrade)
            });
        }
        if !uses_newer_faults(seed) {
            faults.0.retain(|f| *f < Fault::Close);
        }
        // Disabled for low seeds, to keep them reproducible.
        if seed < FIRST_SHORT_SEED {
            faults.0.remove(&Fault::Members);
        }
        let mut rng = Rng::new(seed ^ 0x5a7a_7a75);
        if !seed.is_multiple_of(4) {
            faults.0.retain(|_| rng.one_in(2));
        }
        if seed >= FIRST_SHORT_SEED && matches!(seed % 16, 9 | 12) {
            faults.0.insert(Fault::OldCopy);
        }
        if uses_newer_faults(seed) && !seed.is_multiple_of(2) {
            // Clock jumps would mask drift and disable lease reads.
            faults.0.remove(&Fault::Clock);
        }
        let file_clients = if matches!(seed % 7, 4 | 5) { 3 } else { 0 };
        let mut clients = 5;
        let mut ms = 10_000;
        let skipped_faults = BTreeSet::new();
        if seed >= FIRST_SHORT_SEED {
            (clients, ms) = (rng.between(2, 4), [2_500, 4_000, 6_000][rng.below(3) as usize]);
        }
        let writers = if seed >= FIRST_SHORT_SEED && seed % 16 == 5 { 3 } else { 0 };
        Scenario {
            protocol,
            nodes,
            seed,
            faults,
            clients,
            file_clients,
            writers,
            ms,
            skipped_faults,
        }
    }

    /// Returns whether this is a short run. Only short runs have the membership fault and twin
    /// keys.
    pub(crate) fn is_short(&self) -> bool {
        self.seed >= FIRST_SHORT_SEED
    }

    /// Returns the number of initial members. The other machines join later and leave again.
    pub(crate) fn founders(&self) -> u64 {
        let grows =
            self.is_short() && self.faults.contains(Fault::Members) && self.seed.is_multiple_of(3);
        if grows && self.nodes > 3 { self.nodes - 2 } else { self.nodes }
    }

    /// Returns the command line that reproduces the run.
    pub fn command(&self) -> String {
        let mut line = format!(
            "synod tool sim --protocol {} --nodes {} --seed {} --faults {} --clients {} --file-clients {} --writers {} --ms {}",
            self.protocol,
            self.nodes,
            self.seed,
            self.faults,
            self.clients,
            self.file_clients,
            self.writers,
            self.ms
        );
        if !self.skipped_faults.is_empty() {
            let skipped: Vec<_> = self.skipped_faults.iter().map(ToString::to_string).collect();
            line += &format!(" --without {}", skipped.join(","));
        }
        line
    }
}
