//! The table of function signatures.

use crate::ast::ValueType;

/// A function signature.
#[derive(Debug, PartialEq)]
pub struct Function {
    pub name: &'static str,
    /// The parameter types.
    pub arg_types: &'static [ValueType],
    /// The number of optional trailing parameters.
    pub optional: usize,
    /// Whether the last parameter may repeat.
    pub variadic: bool,
    pub return_type: ValueType,
}

const fn f(
    name: &'static str,
    arg_types: &'static [ValueType],
    return_type: ValueType,
) -> Function {
    Function { name, arg_types, optional: 0, variadic: false, return_type }
}

const S: ValueType = ValueType::Scalar;
const T: ValueType = ValueType::Text;
const V: ValueType = ValueType::Vector;
const M: ValueType = ValueType::Matrix;

/// All supported functions.
pub const FUNCTIONS: [Function; 92] = [
    f("abs", &[V], V),
    f("absent", &[V], V),
    f("absent_over_time", &[M], V),
    f("acos", &[V], V),
    f("acosh", &[V], V),
    f("asin", &[V], V),
    f("asinh", &[V], V),
    f("atan", &[V], V),
    f("atanh", &[V], V),
    f("avg_over_time", &[M], V),
    f("ceil", &[V], V),
    f("changes", &[M], V),
    f("clamp", &[V, S, S], V),
    f("clamp_max", &[V, S], V),
    f("clamp_min", &[V, S], V),
    f("cos", &[V], V),
    f("cosh", &[V], V),
    f("count_over_time", &[M], V),
    Function { optional: 1, ..f("day_of_month", &[V], V) },
    Function { optional: 1, ..f("day_of_week", &[V], V) },
    Function { optional: 1, ..f("day_of_year", &[V], V) },
    Function { optional: 1, ..f("days_in_month", &[V], V) },
    f("deg", &[V], V),
    f("delta", &[M], V),
    f("deriv", &[M], V),
    f("double_exponential_smoothing", &[M, S, S], V),
    f("end", &[], S),
    f("exp", &[V], V),
    f("first_over_time", &[M], V),
    f("floor", &[V], V),
    f("histogram_fraction", &[S, S, V], V),
    f("histogram_quantile", &[S, V], V),
    Function { variadic: true, ..f("histogram_quantiles", &[V, T, S], V) },
    f("holt_winters", &[M, S, S], V),
    Function { optional: 1, ..f("hour", &[V], V) },
    f("idelta", &[M], V),
    f("increase", &[M], V),
    Function { optional: 1, ..f("info", &[V, V], V) },
    Function { optional: 1, ..f("integral", &[M, S], V) },
    f("irate", &[M], V),
    Function { variadic: true, optional: 1, ..f("label_join", &[V, T, T, T], V) },
    f("label_replace", &[V, T, T, T, T], V),
    f("last_over_time", &[M], V),
    f("ln", &[V], V),
    f("log10", &[V], V),
    f("log2", &[V], V),
    f("mad_over_time", &[M], V),
    f("max_of", &[S, S], S),
    f("max_over_time", &[M], V),
    f("min_of", &[S, S], S),
    f("min_over_time", &[M], V),
    Function { optional: 1, ..f("minute", &[V], V) },
    Function { optional: 1, ..f("month", &[V], V) },
    f("pi", &[], S),
    f("predict_linear", &[M, S], V),
    f("present_over_time", &[M], V),
    f("quantile_over_time", &[S, M], V),
    f("rad", &[V], V),
    f("range", &[], S),
    f("rate", &[M], V),
    f("resets", &[M], V),
    Function { optional: 1, ..f("round", &[V, S], V) },
    f("scalar", &[V], S),
    f("sgn", &[V], V),
    f("sin", &[V], V),
    f("sinh", &[V], V),
    f("sort", &[V], V),
    Function { variadic: true, optional: 1, ..f("sort_by_label", &[V, T], V) },
    Function { variadic: true, optional: 1, ..f("sort_by_label_desc", &[V, T], V) },
    f("sort_desc", &[V], V),
    f("sqrt", &[V], V),
    f("start", &[], S),
    f("start_timestamp", &[V], V),
    f("stddev_over_time", &[M], V),
    f("stdvar_over_time", &[M], V),
    f("step", &[], S),
    f("sum_over_time", &[M], V),
    f("tan", &[V], V),
    f("tanh", &[V], V),
    f("time", &[], S),
    f("timestamp", &[V], V),
    f("ts_of_first_over_time", &[M], V),
    f("ts_of_last_over_time", &[M], V),
    f("ts_of_max_over_time", &[M], V),
    f("ts_of_min_over_time", &[M], V),
    f("vector", &[S], V),
    Function { optional: 1, ..f("year", &[V], V) },
    // These apply only to native histograms and ignore float series.
    f("histogram_avg", &[V], V),
    f("histogram_count", &[V], V),
    f("histogram_stddev", &[V], V),
    f("histogram_stdvar", &[V], V),
    f("histogram_sum", &[V], V),
];

/// Looks up a function by name.
pub fn lookup(name: &str) -> Option<&'static Function> {
    FUNCTIONS.iter().find(|f| f.name == name)
}
