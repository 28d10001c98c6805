//! The macro that turns a table of codes into an enum with its conversions.

use std::fmt;

/// The error for a string that is not in the catalogue, such as a code from a newer release.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownCode(pub String);

impl fmt::Display for UnknownCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "unknown code {:?}", self.0)
    }
}

impl std::error::Error for UnknownCode {}

/// Declares an enum and the method that classifies it, from rows of
/// `Variant = "code", Class, "title", "remedy";`.
macro_rules! catalogue {
    (
        $(#[$enum_doc:meta])* enum $name:ident;
        $(#[$class_doc:meta])* fn $classify:ident -> $class:ident;
        $($variant:ident = $code:literal, $value:ident, $title:literal, $remedy:literal;)*
    ) => {
        $(#[$enum_doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $(#[doc = concat!("`", $code, "`: ", $title, ".")] $variant,)*
        }

        impl $name {
            /// Every code, in alphabetical order.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// The code's stable string form, as the API sends it.
            pub const fn as_str(self) -> &'static str {
                match self { $(Self::$variant => $code,)* }
            }

            /// What the code means: one line of Markdown, without a final period.
            pub const fn title(self) -> &'static str {
                match self { $(Self::$variant => $title,)* }
            }

            /// General advice for this code, in Markdown. The hint of an individual error or
            /// problem is more specific.
            pub const fn remedy(self) -> &'static str {
                match self { $(Self::$variant => $remedy,)* }
            }

            $(#[$class_doc])*
            pub const fn $classify(self) -> $class {
                match self { $(Self::$variant => $class::$value,)* }
            }
        }

        impl std::str::FromStr for $name {
            type Err = $crate::UnknownCode;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                match text {
                    $($code => Ok(Self::$variant),)*
                    _ => Err($crate::UnknownCode(text.to_owned())),
                }
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                self.as_str()
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl From<$name> for String {
            fn from(code: $name) -> Self {
                code.as_str().to_owned()
            }
        }

        catalogue!(@compare $name: str, &str, String);
    };
    (@compare $name:ident: $($text:ty),*) => {$(
        impl PartialEq<$text> for $name {
            fn eq(&self, text: &$text) -> bool {
                self.as_str() == &text[..]
            }
        }

        impl PartialEq<$name> for $text {
            fn eq(&self, code: &$name) -> bool {
                code == self
            }
        }
    )*};
}

pub(crate) use catalogue;
