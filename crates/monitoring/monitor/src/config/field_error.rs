//! A validation error that records which field and value caused it.

/// An invalid field of a configuration section.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct FieldError {
    /// The field's path within its section, such as `relabel_configs[1].regex`. Empty if no single
    /// field is at fault.
    pub field: String,
    /// The offending value, if there is one. To locate the error, the YAML under `field` is
    /// searched for this value.
    pub value: Option<Box<str>>,
    pub message: String,
}

impl FieldError {
    /// Creates an error with the message `FIELD: REASON`.
    pub fn new(field: &str, reason: &str) -> FieldError {
        FieldError::verbatim(field, &format!("{field}: {reason}"))
    }

    /// Creates an error with the message `FIELD: "VALUE" REASON`.
    pub fn invalid(field: &str, value: &str, reason: &str) -> FieldError {
        FieldError::new(field, &format!("{value:?} {reason}")).with_value(value)
    }

    /// Creates an error that uses `message` unchanged.
    pub fn verbatim(field: &str, message: &str) -> FieldError {
        FieldError { field: field.into(), value: None, message: message.into() }
    }

    pub fn with_value(self, value: &str) -> FieldError {
        FieldError { value: Some(value.into()), ..self }
    }

    /// Prefixes the path and the message with the enclosing field.
    pub fn within(self, parent: &str) -> FieldError {
        FieldError {
            field: format!("{parent}.{}", self.field),
            value: self.value,
            message: format!("{parent}: {}", self.message),
        }
    }
}
