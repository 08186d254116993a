//! Maglev consistent hashing (NSDI'16, section 3.4). A key maps to the same endpoint while that
//! exists, each endpoint gets its share, and few keys move when endpoints change.

use synod_base::hash64;

/// The table size. A prime, so that every endpoint's permutation visits each slot once.
pub(crate) const SLOTS: usize = 65_537;

/// An endpoint's permutation of the slots: offset and stride.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Permutation {
    offset: usize,
    skip: usize,
    weight: u32,
}

impl Permutation {
    pub fn new(name: &str, weight: u32) -> Permutation {
        let hash = |salt: &[u8]| hash64(&[salt, name.as_bytes()]) as usize;
        Permutation {
            offset: hash(b"offset") % SLOTS,
            skip: hash(b"skip") % (SLOTS - 1) + 1,
            weight,
        }
    }
}

/// Builds the table of endpoint indexes. It is empty if no endpoint has a weight.
pub(crate) fn build_table(permutations: &[Permutation], slots: usize) -> Vec<u32> {
    const FREE: u32 = u32::MAX;
    let heaviest = permutations.iter().map(|w| w.weight).max().unwrap_or(0);
    if heaviest == 0 {
        return Vec::new();
    }
    let mut table = vec![FREE; slots];
    let mut left = slots;
    let mut cursors: Vec<usize> = permutations.iter().map(|w| w.offset % slots).collect();
    let mut credit = vec![0u64; permutations.len()];
    loop {
        for (number, permutation) in permutations.iter().enumerate() {
            // The heaviest endpoint takes a slot every round; one with half its weight, every other
            // round.
            credit[number] += u64::from(permutation.weight);
            if credit[number] < u64::from(heaviest) {
                continue;
            }
            credit[number] -= u64::from(heaviest);
            while table[cursors[number]] != FREE {
                cursors[number] = (cursors[number] + permutation.skip) % slots;
            }
            table[cursors[number]] = number as u32;
            left -= 1;
            if left == 0 {
                return table;
            }
        }
    }
}

/// Returns the bounded-load cap on an endpoint's in-flight requests, 1.25 times the mean, so that a
/// hot key cannot overload it (Mirrokni, Thorup and Zadimoghaddam 2016).
pub(crate) fn capacity(in_flight: u32, endpoints: usize) -> u32 {
    let endpoints = u64::try_from(endpoints).unwrap_or(u64::MAX).max(1);
    let quarters = (u64::from(in_flight) + 1) * 5;
    u32::try_from(quarters.div_ceil(4 * endpoints)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_matches_the_maglev_paper() {
        let permutation = |offset, skip| Permutation { offset, skip, weight: 1 };
        let a = permutation(3, 4);
        let b = permutation(0, 2);
        let c = permutation(3, 1);
        assert_eq!(build_table(&[a, b, c], 7), [1, 0, 1, 0, 2, 2, 0]);
        // Without the second backend, index 1 refers to the third.
        assert_eq!(build_table(&[a, c], 7), [0, 0, 0, 0, 1, 1, 1]);
        assert!(build_table(&[], 7).is_empty());
    }

    #[test]
    fn shares_follow_the_weights_and_few_keys_move() {
        let permutations: Vec<_> =
            (1..=4).map(|w| Permutation::new(&format!("web-{w}"), w)).collect();
        let full_table = build_table(&permutations, SLOTS);
        for (number, permutation) in permutations.iter().enumerate() {
            let share = full_table.iter().filter(|n| **n == number as u32).count() as f64;
            let expected = SLOTS as f64 * f64::from(permutation.weight) / 10.0;
            assert!((share / expected - 1.0).abs() < 0.01, "{number}: {share} of {expected}");
        }
        let reduced_table = build_table(&permutations[1..], SLOTS);
        let moved = full_table
            .iter()
            .zip(&reduced_table)
            .filter(|(a, b)| **a != 0 && **a != **b + 1)
            .count();
        assert!(moved < SLOTS / 10, "{moved}");
    }

    #[test]
    fn bounded_load_capacity_is_near_the_average() {
        assert_eq!(capacity(10, 4), 4);
        assert_eq!(capacity(0, 4), 1);
    }
}
