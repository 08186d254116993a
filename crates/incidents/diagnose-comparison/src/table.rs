//! Compares some work with the same work of calm times.

use crate::work::{Amount, Field, Measure, Work, ratio};
use crate::{PIECES_MIN, RISE_FACTOR, SHARE_MIN};
use std::collections::BTreeMap;

#[derive(Clone, Default)]
pub(crate) struct Table<'a> {
    pub calm: Vec<&'a Work>,
    pub now: Vec<&'a Work>,
}

/// The work that has one value.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Row<'a> {
    pub value: &'a str,
    pub usual: Amount,
    pub now: Amount,
}

impl Row<'_> {
    /// Returns the amount beyond the usual one, which grows with the `traffic`.
    pub fn extra(&self, measure: Measure, traffic: f64) -> f64 {
        (self.now.of(measure) - traffic * self.usual.of(measure)).max(0.0)
    }

    /// Returns the count as a multiple of the usual one, or 1 if that is unknown.
    pub fn traffic(&self) -> f64 {
        if self.usual.count > 0.0 { self.now.count / self.usual.count } else { 1.0 }
    }

    /// Returns the amount beyond what as many pieces have in calm times.
    pub fn harm(&self, measure: Measure) -> f64 {
        self.extra(measure, self.traffic())
    }
}

/// A value that stands out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Finding<'a> {
    pub field: Field,
    pub row: Row<'a>,
    /// Its share of what was compared.
    pub share: f64,
    /// Its share of the pieces of work.
    pub of_work: f64,
}

impl<'a> Table<'a> {
    pub fn filter(&self, keeps: impl Fn(&Work) -> bool) -> Table<'a> {
        let part = |all: &[&'a Work]| all.iter().copied().filter(|work| keeps(work)).collect();
        Table { calm: part(&self.calm), now: part(&self.now) }
    }

    pub fn with(&self, field: Field, value: &str) -> Table<'a> {
        self.filter(|work| work.has(field, value))
    }

    pub fn total(&self) -> Row<'a> {
        let sum = |all: &[&Work]| all.iter().map(|work| work.amount).sum();
        Row { value: "", usual: sum(&self.calm), now: sum(&self.now) }
    }

    /// Returns a row for each present value of a field.
    pub fn rows(&self, field: Field) -> Vec<Row<'a>> {
        let mut rows = BTreeMap::<&str, Row<'a>>::new();
        for work in &self.now {
            for value in work.values_of(field) {
                let row = rows.entry(value).or_insert(Row { value, ..Row::default() });
                row.now = row.now + work.amount;
            }
        }

        for work in &self.calm {
            for value in work.values_of(field) {
                rows.entry(value).and_modify(|row| row.usual = row.usual + work.amount);
            }
        }
        rows.into_values().collect()
    }

    /// Returns the values of some fields whose `amount` is at least half of `whole`, the largest last.
    fn majorities(
        &self,
        fields: &[Field],
        whole: f64,
        amount: impl Fn(&Row<'a>) -> f64,
    ) -> Vec<Finding<'a>> {
        let count = self.total().now.count;
        let finding = |field: Field, row: Row<'a>| Finding {
            field,
            row,
            share: ratio(amount(&row), whole).min(1.0),
            of_work: ratio(row.now.count, count),
        };

        // Among equals, the earlier field wins.
        let mut found = Vec::new();
        for &field in fields.iter().rev() {
            found.extend(self.rows(field).into_iter().map(|row| finding(field, row)));
        }
        found.retain(|finding| finding.share >= SHARE_MIN);
        found.sort_by(|a, b| a.share.total_cmp(&b.share));
        found
    }

    /// Returns the value whose rise accounts for most of some `harm`.
    pub fn leader(
        &self,
        field: Field,
        measure: Measure,
        harm: f64,
        traffic: f64,
    ) -> Option<Finding<'a>> {
        self.majorities(&[field], harm, |row| row.extra(measure, traffic)).pop()
    }

    /// Returns the value that has most of the table's own harm, while the other work has far less.
    pub fn contrast(&self, fields: &[Field], measure: Measure) -> Option<Finding<'a>> {
        let total = self.total();
        let harm = |row: &Row<'_>| {
            let usual = if row.usual.count > 0.0 { row.usual } else { total.usual };
            row.now.of(measure) - row.now.count * usual.mean(measure)
        };

        let mut found = self.majorities(fields, total.harm(measure), harm);
        found.retain(|Finding { row, share, of_work, .. }| {
            let rest = total.now - row.now;
            row.now.pieces.min(rest.pieces) >= PIECES_MIN
                && share * (1.0 - of_work) >= RISE_FACTOR * of_work * (1.0 - share)
        });
        let gap = |finding: &Finding<'_>| finding.share - finding.of_work;
        found.into_iter().max_by(|a, b| gap(a).total_cmp(&gap(b)))
    }

    /// Returns the value that is new or far more frequent, and takes most of the time. The other work
    /// must go on, because visitors come and go.
    pub fn surge(&self, fields: &[Field]) -> Option<Finding<'a>> {
        let total = self.total();
        let mut found = self.majorities(fields, total.now.seconds, |row| row.now.seconds);
        found.retain(|Finding { row, .. }| {
            let rest = total.now - row.now;
            total.usual.pieces >= PIECES_MIN
                && row.now.count >= RISE_FACTOR * row.usual.count
                && row.now.pieces.min(rest.pieces) >= PIECES_MIN
        });
        found.pop()
    }
}
