//! Finds the value that sets harmed work apart from the rest.

use std::collections::BTreeMap;

/// A piece of work, such as a span.
pub struct Work<'a> {
    /// The number of pieces that it stands for.
    pub weight: f64,
    /// Its failures or its extra seconds, or 0 if it went as usual.
    pub harm: f64,
    /// What describes it, without repetitions.
    pub values: Vec<&'a str>,
}

/// A value, with the shares of the work that has it.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Contrast<'a> {
    pub value: &'a str,
    /// Its share of all harm.
    pub of_harm: f64,
    /// Its share of the unharmed work.
    pub of_rest: f64,
}

/// Returns the value whose share of the harm most exceeds its share of the other work. It accounts
/// for at least half of the harm.
pub fn contrast<'a>(work: impl IntoIterator<Item = Work<'a>>) -> Option<Contrast<'a>> {
    let mut totals = BTreeMap::<&str, (f64, f64)>::new();
    let mut all_harm = 0.0;
    let mut all_rest = 0.0;
    for Work { weight, harm, values } in work {
        let rest = if harm > 0.0 { 0.0 } else { weight };
        all_harm += harm * weight;
        all_rest += rest;

        for value in values {
            let total = totals.entry(value).or_default();
            total.0 += harm * weight;
            total.1 += rest;
        }
    }

    let share = |part: f64, whole: f64| if whole > 0.0 { part / whole } else { 0.0 };
    let contrasts = totals.into_iter().map(|(value, (harm, rest))| Contrast {
        value,
        of_harm: share(harm, all_harm),
        of_rest: share(rest, all_rest),
    });

    let gap = |contrast: &Contrast<'_>| contrast.of_harm - contrast.of_rest;
    contrasts.filter(|contrast| contrast.of_harm >= 0.5).max_by(|a, b| gap(a).total_cmp(&gap(b)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn work(weight: f64, harm: f64, values: &'static str) -> Work<'static> {
        Work { weight, harm, values: values.split(' ').collect() }
    }

    #[test]
    fn a_value_that_all_work_has_loses_to_one_that_only_the_harmed_has() {
        let found = contrast([
            work(9.0, 1.0, "get ann"),
            work(1.0, 1.0, "get"),
            work(50.0, 0.0, "get bob"),
        ]);
        assert_eq!(found, Some(Contrast { value: "ann", of_harm: 0.9, of_rest: 0.0 }));
    }

    #[test]
    fn scattered_harm_has_no_cause() {
        assert_eq!(contrast(["a", "b", "c"].map(|value| work(1.0, 2.0, value))), None);
        assert_eq!(contrast([work(1.0, 0.0, "a")]), None);
    }
}
