//! Parses the `log-level` setting.

use crate::CliResult;
use tracing_subscriber::EnvFilter;

/// Parses a level, or per-module directives such as `synod_kv_runtime=debug`.
pub(crate) fn parse(text: &str) -> CliResult<EnvFilter> {
    let levels = ["error", "warn", "info", "debug", "trace", "off"];
    // Any other word would be taken as a module name and silence everything else.
    let is_valid = |part: &str| {
        let part = part.trim().to_ascii_lowercase();
        levels.contains(&&*part) || part.starts_with("synod") || part.contains('=')
    };
    EnvFilter::try_new(text)
        .ok()
        .filter(|_| text.split(',').all(is_valid))
        .ok_or_else(|| format!("log-level is {text:?}; expected error, warn, info, debug or trace"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_log_level_is_refused() {
        for level in ["info", "WARN", "info,synod_kv_runtime=trace", "synod_cell"] {
            assert!(parse(level).is_ok(), "{level}");
        }
        for wrong in ["inof", "", "info,verbose", "a=b=c"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
