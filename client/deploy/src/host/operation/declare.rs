//! Turns the table of operations into the enum `HostOperation`, its scripts and its progress texts.

/// Declares each operation as `Name { fields } => "progress text", [parts of the script];`.
///
/// The caller imports `fmt`, `Field` and `Script`.
macro_rules! operations {
    ($(
        $(#[doc = $doc:literal])*
        $(#[cfg($condition:meta)])?
        $name:ident $({ $($field:ident: $type:ty),* $(,)? })? => $progress:literal, $parts:expr;
    )*) => {
        /// One script that runs on a host. It is displayed as its progress text.
        #[derive(Clone, Debug)]
        pub(crate) enum HostOperation {
            $($(#[doc = $doc])* $(#[cfg($condition)])? $name $({ $($field: $type),* })?,)*
        }

        impl HostOperation {
            /// The script that carries the operation out.
            pub(crate) fn script(&self) -> Script {
                let mut script = Script::default();
                let parts: &[&'static str] = match self {
                    $($(#[cfg($condition)])? Self::$name $({ $($field),* })? => {
                        $($($field.bind(stringify!($field), &mut script);)*)?
                        &$parts
                    })*
                };
                script.append(&parts.join("\n"));
                script
            }

            /// The name, the fields and the parts of the script of each operation.
            #[cfg(test)]
            pub(crate) const DECLARATIONS: &[(&str, &[&str], &[&str])] =
                &[$((stringify!($name), &[$($(stringify!($field)),*)?], &$parts)),*];
        }

        impl fmt::Display for HostOperation {
            #[expect(unused_variables, reason = "a progress text names only some fields")]
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {
                    $($(#[cfg($condition)])? Self::$name $({ $($field),* })? => {
                        write!(formatter, $progress)
                    })*
                }
            }
        }
    };
}

pub(super) use operations;
