//! Parses the blocks that select nodes by an attribute.

use super::{text, unknown_field};
use crate::CliResult;
use crate::job::spec_args::DEFAULT_WEIGHT;
use hcl::{Block, Structure};
use synod_jobs::JobConstraint;
use synod_jobs_placement::Affinity;

pub(super) fn parse_constraint(block: &Block) -> CliResult<JobConstraint> {
    parse_condition(block, "").map(|(like, _)| like)
}

pub(super) fn parse_affinity(block: &Block) -> CliResult<Affinity> {
    let (like, weight) = parse_condition(block, "weight")?;
    let weight = weight.map_or(Ok(DEFAULT_WEIGHT), |weight| {
        weight.parse().map_err(|_| format!("weight = {weight}: expected a whole number"))
    });
    Ok(Affinity { to: like.into(), weight: weight? })
}

/// Parses a block's attribute constraint, and the value of the field named by `extra_field`.
pub(super) fn parse_condition(
    block: &Block,
    extra_field: &str,
) -> CliResult<(JobConstraint, Option<String>)> {
    let name = block.identifier();
    let mut constraint =
        JobConstraint { attribute: String::new(), equals: true, value: String::new() };
    let mut extra_value = None;
    let known_fields: Vec<&str> = ["attribute", "operator", "value", extra_field]
        .into_iter()
        .filter(|k| !k.is_empty())
        .collect();
    for structure in block.body.iter() {
        let Structure::Attribute(a) = structure else {
            return Err(unknown_field(structure, name, &known_fields));
        };
        match (a.key(), text(a)?) {
            ("attribute", name) => constraint.attribute = name,
            ("value", value) => constraint.value = value,
            ("operator", operator) => match &*operator {
                "=" | "==" | "is" => constraint.equals = true,
                "!=" | "not" => constraint.equals = false,
                other => {
                    return Err(format!(
                        "{name}: unsupported operator {other:?}; expected = or !="
                    ));
                }
            },
            (key, value) if key == extra_field => extra_value = Some(value),
            _ => return Err(unknown_field(structure, name, &known_fields)),
        }
    }
    match constraint.attribute.is_empty() {
        true => Err(format!("{name}: attribute is required, such as node or arch")),
        false => Ok((constraint, extra_value)),
    }
}
