//! Conversations of real clients with real servers, which `record.py` has recorded. `captures.txt`
//! lists what each client sends, including the statements that its driver adds.

use crate::entry::{calls, replay, turns};
use crate::tally;
use synod_base::Rng;

const MUTANTS: usize = 20_000;

/// Returns each capture's name, bytes and expected calls.
pub fn captures() -> Vec<(&'static str, Vec<u8>, Vec<&'static str>)> {
    let read = |section: &'static str| {
        let mut lines = section.trim_end().lines();
        let name = lines.next().unwrap().trim_start_matches("# ");
        let path = format!("{}/tests/captures/{name}", env!("CARGO_MANIFEST_DIR"));
        (name, std::fs::read(path).unwrap(), lines.collect())
    };
    include_str!("../captures.txt").split("\n\n").map(read).collect()
}

#[test]
fn calls_are_what_the_clients_sent_however_the_bytes_are_split() {
    let mut rng = Rng::new(1);
    for (name, bytes, expected) in captures() {
        let turns = turns(&bytes);
        let whole = replay(&turns, false, || usize::MAX);
        assert_eq!(tally(&whole), expected, "{name}");
        assert!(!format!("{whole:?}").to_lowercase().contains("xyzzy"), "{name}");
        for limit in 1..100_u64 {
            let pieces = replay(&turns, limit.is_multiple_of(2), || 1 + rng.below(limit) as usize);
            assert_eq!(pieces, whole, "{name}, in pieces of up to {limit}");
        }
    }
}

#[test]
fn fuzz_conversations() {
    let captures = captures();
    let mut rng = Rng::new(1);
    let mut below = |limit: usize| rng.below(limit as u64) as usize;
    let mutants = if std::env::var_os("TEST_SHORT").is_some() { MUTANTS / 4 } else { MUTANTS };
    for i in 0..mutants {
        let mut mutant = captures[below(captures.len())].1.clone();
        for _ in 0..=below(8) {
            let at = below(mutant.len());
            let end = (at + below(40)).min(mutant.len());
            let from = below(mutant.len() - (end - at) + 1);
            match below(4) {
                0 => mutant[at] = below(256) as u8,
                1 => mutant[at] = b"\0\x01\x7f\xfb\xfe\xff'\"`\\$(),;-*"[below(17)],
                2 => mutant[at] ^= 1 << below(8),
                _ => mutant.copy_within(from..from + (end - at), at),
            }
        }
        assert!(std::panic::catch_unwind(|| calls(&mutant)).is_ok(), "mutant {i}: {mutant:?}");
    }
}
