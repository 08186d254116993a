//! Smooth weighted round robin, as in nginx. Each round picks every endpoint in proportion to its
//! weight, interleaving heavy endpoints with the others.

/// One endpoint's round-robin state.
pub(crate) struct Candidate<'a> {
    pub weight: i64,
    /// Its credit. The credits of a rotation sum to 0.
    pub credit: &'a mut i64,
}

/// Advances the rotation and returns the chosen index.
pub(crate) fn next<'a>(candidates: impl Iterator<Item = Candidate<'a>>) -> Option<usize> {
    let (mut sum, mut best): (i64, Option<(usize, &mut i64)>) = (0, None);
    for (number, candidate) in candidates.enumerate() {
        sum += candidate.weight;
        *candidate.credit += candidate.weight;
        // Ties go to the first.
        if best.as_ref().is_none_or(|(_, most)| *candidate.credit > **most) {
            best = Some((number, candidate.credit));
        }
    }
    best.map(|(number, credit)| {
        *credit -= sum;
        number
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(weights: [i64; 3]) -> String {
        let mut credit = [0; 3];
        let mut pick_next = |_| {
            let candidates = weights.into_iter().zip(&mut credit);
            let number = next(candidates.map(|(weight, credit)| Candidate { weight, credit }));
            ["a", "b", "c"][number.unwrap()]
        };
        (0..weights.iter().sum()).map(&mut pick_next).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn weighted_round_robin_interleaves_heavy_endpoints() {
        assert_eq!(order([5, 1, 1]), "a a b a c a a");
        assert_eq!(order([1, 2, 3]), "c b a c b c");
        assert_eq!(order([4, 2, 1]), "a b a c a b a");
        assert_eq!(next(std::iter::empty()), None);
    }
}
