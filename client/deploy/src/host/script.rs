//! Turns the fields of a host operation into a shell script and its arguments.
//!
//! The text of a script is constant. Values are passed as arguments and secrets on standard input,
//! so no shell parses text from a Compose file.

/// A script for `sh -c`.
#[derive(Debug, Default)]
pub(crate) struct Script {
    pub(crate) text: String,
    pub(crate) arguments: Vec<String>,
    /// The number of leading arguments that the text moves into variables.
    variables: usize,
}

impl Script {
    /// Appends shell code, without its comment lines.
    pub(super) fn append(&mut self, code: &str) {
        for line in code.lines().filter(|line| !line.trim_start().starts_with('#')) {
            self.text.push_str(line);
            self.text.push('\n');
        }
    }

    /// Sets a shell variable for the code that follows.
    pub(super) fn set(&mut self, name: &'static str, value: String) {
        self.append(&format!("{name}=$1; shift"));
        self.arguments.insert(self.variables, value);
        self.variables += 1;
    }
}

/// The type of an operation's field.
pub(super) trait Field {
    /// Passes the value to a script.
    fn bind(&self, name: &'static str, script: &mut Script);
}

macro_rules! displayed_fields {
    ($($type:ty),*) => {$(
        impl Field for $type {
            fn bind(&self, name: &'static str, script: &mut Script) {
                script.set(name, self.to_string());
            }
        }
    )*};
}

displayed_fields!(String, bool, u16, u32, u64, usize);

/// `None` is an empty variable.
impl<T: ToString> Field for Option<T> {
    fn bind(&self, name: &'static str, script: &mut Script) {
        script.set(name, self.as_ref().map(T::to_string).unwrap_or_default());
    }
}

/// A list is the script's `"$@"`, so an operation has at most one.
impl Field for Vec<String> {
    fn bind(&self, _: &'static str, script: &mut Script) {
        script.arguments.extend_from_slice(self);
    }
}

impl Field for Vec<[String; 2]> {
    fn bind(&self, _: &'static str, script: &mut Script) {
        script.arguments.extend_from_slice(self.as_flattened());
    }
}

/// Names or IDs that a script gets in one variable, separated by spaces.
#[derive(Clone, Debug, Default)]
pub(crate) struct Words(pub(crate) Vec<String>);

impl Field for Words {
    fn bind(&self, name: &'static str, script: &mut Script) {
        script.set(name, self.0.join(" "));
    }
}

/// Copies texts into the list of an operation.
pub(crate) fn strings(texts: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<String> {
    texts.into_iter().map(|text| text.as_ref().to_owned()).collect()
}
