//! Smooth weighted round robin, as in nginx. Each round picks every endpoint in proportion to its
//! weight, interleaving heavy endpoints with the others.

/// One endpoint's round-robin state.
pub(crate) struct Turn<'a> {
    pub weight: i64,
    /// Its credit. The credits of a rotation sum to 0.
    pub owed: &'a mut i64,
}

/// Advances the rotation and returns the chosen index.
pub(crate) fn next<'a>(turns: impl Iterator<Item = Turn<'a>>) -> Option<usize> {
    let (mut sum, mut best): (i64, Option<(usize, &mut i64)>) = (0, None);
    for (number, turn) in turns.enumerate() {
        sum += turn.weight;
        *turn.owed += turn.weight;
        // Ties go to the first.
        if best.as_ref().is_none_or(|(_, most)| *turn.owed > **most) {
            best = Some((number, turn.owed));
        }
    }
    best.map(|(number, owed)| {
        *owed -= sum;
        number
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(weights: [i64; 3]) -> String {
        let mut owed = [0; 3];
        let mut one = |_| {
            let turns = weights.into_iter().zip(&mut owed);
            let number = next(turns.map(|(weight, owed)| Turn { weight, owed }));
            ["a", "b", "c"][number.expect("one of three")]
        };
        (0..weights.iter().sum()).map(&mut one).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn heavy_ones_are_spread() {
        assert_eq!(order([5, 1, 1]), "a a b a c a a");
        assert_eq!(order([1, 2, 3]), "c b a c b c");
        assert_eq!(order([4, 2, 1]), "a b a c a b a");
        assert_eq!(next(std::iter::empty()), None);
    }
}
