//! Relabelling: rules that keep, drop and rewrite the labels of a target or of a sample,
//! as Prometheus's configuration describes them (`relabel_configs`).

use regex::Regex;
use std::fmt;
use synod_promql::Labels;

/// A relabelling action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// Sets the target label to the replacement if the pattern matches the source.
    Replace,
    /// Sets the target label to the source in lower case.
    Lowercase,
    /// Sets the target label to the source in upper case.
    Uppercase,
    /// Drops the label set unless the pattern matches the source.
    Keep,
    /// Drops the label set if the pattern matches the source.
    Drop,
    /// Drops the label set unless the target label equals the source.
    KeepEqual,
    /// Drops the label set if the target label equals the source.
    DropEqual,
    /// Sets the target label to a hash of the source, modulo `modulus`.
    HashMod,
    /// Copies labels whose names match the pattern to the name given by the replacement.
    LabelMap,
    /// Removes labels whose names match the pattern.
    LabelDrop,
    /// Removes labels whose names do not match the pattern.
    LabelKeep,
}

impl Action {
    /// Parses an action name, ignoring case.
    pub fn parse(name: &str) -> Option<Action> {
        Some(match &*name.to_ascii_lowercase() {
            "replace" => Action::Replace,
            "lowercase" => Action::Lowercase,
            "uppercase" => Action::Uppercase,
            "keep" => Action::Keep,
            "drop" => Action::Drop,
            "keepequal" => Action::KeepEqual,
            "dropequal" => Action::DropEqual,
            "hashmod" => Action::HashMod,
            "labelmap" => Action::LabelMap,
            "labeldrop" => Action::LabelDrop,
            "labelkeep" => Action::LabelKeep,
            _ => return None,
        })
    }
}

/// A relabelling rule.
#[derive(Clone, Debug)]
pub struct Rule {
    /// The action to perform.
    pub action: Action,
    /// Labels whose values, joined by the separator, are the source.
    pub source: Vec<String>,
    /// Separator between the source values.
    pub separator: String,
    /// Pattern matched against the source or a label name.
    pub pattern: Pattern,
    /// For [`Action::HashMod`].
    pub modulus: u64,
    /// The label that is set or compared.
    pub target: String,
    /// Replacement text, in which `$1` and `${name}` refer to capture groups.
    pub replacement: String,
}

/// A regular expression anchored at both ends, in which `.` matches any character.
#[derive(Clone)]
pub struct Pattern {
    text: String,
    regex: Regex,
}

impl Pattern {
    /// Compiles a pattern.
    pub fn new(text: &str) -> Result<Pattern, String> {
        let regex =
            synod_promql::pattern::anchored(text).map_err(|e| format!("pattern {text:?}: {e}"))?;
        Ok(Pattern { text: text.to_owned(), regex })
    }

    fn is_match(&self, text: &str) -> bool {
        self.regex.is_match(text)
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Pattern) -> bool {
        self.text == other.text
    }
}

impl PartialEq for Rule {
    fn eq(&self, other: &Rule) -> bool {
        self.action == other.action
            && self.source == other.source
            && self.separator == other.separator
            && self.pattern == other.pattern
            && self.modulus == other.modulus
            && self.target == other.target
            && self.replacement == other.replacement
    }
}

impl Rule {
    /// Creates a rule with Prometheus's defaults.
    pub fn new(action: Action) -> Rule {
        Rule {
            action,
            source: Vec::new(),
            separator: ";".into(),
            pattern: Pattern::new("(.*)").expect("invalid default relabel pattern"),
            modulus: 0,
            target: String::new(),
            replacement: "$1".into(),
        }
    }

    /// Checks that the fields are valid for the action, following Prometheus's rules.
    pub fn check(&self) -> Result<(), String> {
        let default = Rule::new(self.action);
        let needs_target = matches!(
            self.action,
            Action::Replace
                | Action::HashMod
                | Action::Lowercase
                | Action::Uppercase
                | Action::KeepEqual
                | Action::DropEqual
        );
        let name = format!("{:?}", self.action).to_lowercase();
        if needs_target && self.target.is_empty() {
            return Err(format!("action {name} needs target_label"));
        }
        if self.source.iter().any(String::is_empty) {
            return Err("a source label has no name".into());
        }
        if self.action == Action::LabelMap && self.replacement.is_empty() {
            return Err("action labelmap needs a non-empty replacement".into());
        }
        let changes_case = matches!(self.action, Action::Lowercase | Action::Uppercase);
        if changes_case && self.replacement != default.replacement {
            return Err(format!("action {name} takes no replacement"));
        }
        if self.action == Action::HashMod && self.modulus == 0 {
            return Err("action hashmod needs a modulus above 0".into());
        }
        let has_defaults = self.pattern == default.pattern
            && self.modulus == 0
            && self.replacement == default.replacement
            && self.separator == default.separator;
        if matches!(self.action, Action::KeepEqual | Action::DropEqual) && !has_defaults {
            return Err(format!("action {name} takes source_labels and target_label only"));
        }
        let only_pattern = sets_only_pattern(self, &default);
        if matches!(self.action, Action::LabelDrop | Action::LabelKeep) && !only_pattern {
            return Err(format!("action {name} takes regex only"));
        }
        let is_literal_target = !self.target.contains('$');
        let needs_literal_target =
            matches!(self.action, Action::Lowercase | Action::Uppercase | Action::HashMod);
        if needs_literal_target && (!is_literal_target || self.target.is_empty()) {
            return Err(format!("{:?} is not a valid label name", self.target));
        }
        Ok(())
    }

    fn source_of(&self, labels: &Labels) -> String {
        let values: Vec<&str> = self.source.iter().map(|name| labels.get(name)).collect();
        values.join(&self.separator)
    }

    /// Applies the rule. Returns `None` if the label set is dropped.
    fn apply(&self, labels: Labels) -> Option<Labels> {
        let source = self.source_of(&labels);
        let keep_if = |keep: bool, labels| keep.then_some(labels);
        match self.action {
            Action::Keep => keep_if(self.pattern.is_match(&source), labels),
            Action::Drop => keep_if(!self.pattern.is_match(&source), labels),
            Action::KeepEqual => keep_if(labels.get(&self.target) == source, labels),
            Action::DropEqual => keep_if(labels.get(&self.target) != source, labels),
            Action::Replace => Some(self.replace(labels, &source)),
            Action::Lowercase => Some(labels.with(&self.target, &source.to_lowercase())),
            Action::Uppercase => Some(labels.with(&self.target, &source.to_uppercase())),
            Action::HashMod => {
                Some(labels.with(&self.target, &(hash(&source) % self.modulus).to_string()))
            }
            Action::LabelMap => {
                let mut mapped = labels.clone();
                for (name, value) in labels.iter() {
                    if self.pattern.is_match(name) {
                        let to = self.pattern.regex.replace(name, &*self.replacement);
                        mapped = mapped.with(&to, value);
                    }
                }
                Some(mapped)
            }
            Action::LabelDrop => Some(self.filter_names(&labels, false)),
            Action::LabelKeep => Some(self.filter_names(&labels, true)),
        }
    }

    fn filter_names(&self, labels: &Labels, keep: bool) -> Labels {
        Labels::new(labels.iter().filter(|(name, _)| self.pattern.is_match(name) == keep))
    }

    fn replace(&self, labels: Labels, source: &str) -> Labels {
        let Some(captures) = self.pattern.regex.captures(source) else { return labels };
        let mut target = String::new();
        let mut value = String::new();
        captures.expand(&self.target, &mut target);
        captures.expand(&self.replacement, &mut value);
        if !is_label_name(&target) {
            return labels;
        }
        labels.with(&target, &value)
    }
}

fn sets_only_pattern(rule: &Rule, default: &Rule) -> bool {
    rule.source.is_empty()
        && rule.target.is_empty()
        && rule.modulus == 0
        && rule.separator == default.separator
        && rule.replacement == default.replacement
}

/// Returns whether `name` is a valid label name. Any non-empty string is.
pub(crate) fn is_label_name(name: &str) -> bool {
    !name.is_empty()
}

/// Returns the last eight bytes of the MD5 digest, as Prometheus does, so that both assign a target
/// to the same shard.
fn hash(text: &str) -> u64 {
    let digest = md5::compute(text.as_bytes());
    u64::from_be_bytes(digest[8..].try_into().expect("MD5 digest is not 16 bytes long"))
}

/// Applies the rules in order. Returns `None` if any rule drops the label set.
pub fn relabel(labels: Labels, rules: &[Rule]) -> Option<Labels> {
    rules.iter().try_fold(labels, |labels, rule| rule.apply(labels))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(
        action: Action,
        source: &[&str],
        target: &str,
        pattern: &str,
        replacement: &str,
    ) -> Rule {
        let mut rule = Rule::new(action);
        rule.source = source.iter().map(|s| (*s).to_owned()).collect();
        rule.target = target.into();
        rule.pattern = Pattern::new(pattern).unwrap();
        rule.replacement = replacement.into();
        rule
    }

    fn check(rules: &[Rule], from: &[(&str, &str)], to: Option<&[(&str, &str)]>) {
        let labels = relabel(Labels::new(from.iter().copied()), rules);
        assert_eq!(labels, to.map(|pairs| Labels::new(pairs.iter().copied())), "{rules:?}");
    }

    #[test]
    fn each_relabel_action_is_applied() {
        let from = [("a", "foo"), ("b", "Bar"), ("c", "foo")];
        let with_labels = |more: &[(&'static str, &'static str)]| [&from[..], more].concat();
        let check_rule =
            |action, source: &[&str], target, pattern, replacement, to: Option<&[_]>| {
                check(&[rule(action, source, target, pattern, replacement)], &from, to);
            };
        check_rule(
            Action::Replace,
            &["a", "b"],
            "d",
            "f(.*);(.).*",
            "$2-${1}",
            Some(&with_labels(&[("d", "B-oo")])),
        );
        // A mismatch changes nothing, an empty value removes the label, and the target may
        // reference a capture group.
        check_rule(Action::Replace, &["a"], "d", "x", "y", Some(&from));
        check_rule(Action::Replace, &["a"], "b", "foo", "", Some(&[("a", "foo"), ("c", "foo")]));
        check_rule(
            Action::Replace,
            &["a"],
            "${1}_x",
            "(f).*",
            "v",
            Some(&with_labels(&[("f_x", "v")])),
        );
        check_rule(
            Action::Lowercase,
            &["b"],
            "b",
            "(.*)",
            "$1",
            Some(&[("a", "foo"), ("b", "bar"), ("c", "foo")]),
        );
        check_rule(
            Action::Uppercase,
            &["a"],
            "a",
            "(.*)",
            "$1",
            Some(&[("a", "FOO"), ("b", "Bar"), ("c", "foo")]),
        );
        check_rule(Action::Keep, &["a"], "", "fo+", "$1", Some(&from));
        check_rule(Action::Keep, &["a"], "", "fo", "$1", None);
        check_rule(Action::Drop, &["a"], "", "fo+", "$1", None);
        check_rule(Action::Drop, &["none"], "", ".+", "$1", Some(&from));
        check_rule(Action::KeepEqual, &["a"], "c", "(.*)", "$1", Some(&from));
        check_rule(Action::KeepEqual, &["a"], "b", "(.*)", "$1", None);
        check_rule(Action::DropEqual, &["a"], "c", "(.*)", "$1", None);
        check_rule(
            Action::LabelMap,
            &[],
            "",
            "(a|b)",
            "x_$1",
            Some(&with_labels(&[("x_a", "foo"), ("x_b", "Bar")])),
        );
        check_rule(Action::LabelDrop, &[], "", "a|b", "$1", Some(&[("c", "foo")]));
        check_rule(Action::LabelKeep, &[], "", "a|b", "$1", Some(&[("a", "foo"), ("b", "Bar")]));
    }

    #[test]
    fn hashmod_matches_prometheus() {
        // The MD5 of "foo" is acbd18db4cc2f85cedef654fccc4a4d8.
        let mut hash_rule = rule(Action::HashMod, &["a"], "shard", "(.*)", "$1");
        hash_rule.modulus = 1 << 32;
        check(&[hash_rule], &[("a", "foo")], Some(&[("a", "foo"), ("shard", "3435439320")]));
    }

    #[test]
    fn invalid_relabel_rules_are_rejected() {
        let message = |rule: Rule| rule.check().expect_err("refused");
        assert!(message(Rule::new(Action::Replace)).contains("target_label"));
        assert!(message(rule(Action::HashMod, &["a"], "b", "(.*)", "$1")).contains("modulus"));
        assert!(message(rule(Action::LabelDrop, &["a"], "", "b", "$1")).contains("regex only"));
        assert!(message(rule(Action::KeepEqual, &["a"], "b", "x", "$1")).contains("only"));
        assert!(Pattern::new("(").is_err());
    }
}
