//! Reads settings from `OVERLAYD_*` environment variables.

use crate::settings::SETTINGS;
use crate::text::unquote;
use crate::{Config, ConfigError, Token};

/// Looks up environment variables.
pub(crate) struct Environment<'a>(pub(crate) &'a dyn Fn(&str) -> Option<String>);

impl Environment<'_> {
    /// The value of a variable, unless it is unset or blank.
    pub(crate) fn get(&self, variable: &str) -> Option<String> {
        self.0(variable).filter(|value| !unquote(value).is_empty())
    }

    /// Overrides the settings whose variables are set.
    pub(crate) fn set(&self, config: &mut Config) -> Result<(), ConfigError> {
        config.token = self.get("OVERLAYD_TOKEN").map(Token);
        for setting in SETTINGS {
            let variable = setting.variable();
            let Some(value) = self.get(&variable) else { continue };
            (setting.set)(config, &value).map_err(|error| ConfigError::Value {
                name: variable,
                reason: error.to_string(),
            })?;
        }
        Ok(())
    }
}
