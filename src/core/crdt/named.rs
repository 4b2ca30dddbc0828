//! Enums whose variants have names, for use in JSON, in schemas and on the command line.

use std::fmt;

/// Defines an enum with a name for each variant. The enum gets `ALL`, `name` and `Display`. With `as "what it is"`, it
/// also implements `FromStr`.
#[doc(hidden)]
#[macro_export]
macro_rules! named {
    (
        $(#[$about:meta])*
        $vis:vis enum $enum:ident as $what:literal { $($body:tt)* }
    ) => {
        $crate::crdt::named::named! { $(#[$about])* $vis enum $enum { $($body)* } }

        impl std::str::FromStr for $enum {
            type Err = $crate::crdt::UnknownName;

            fn from_str(name: &str) -> Result<Self, Self::Err> {
                $crate::crdt::named::find($what, name, &Self::ALL)
            }
        }
    };
    (
        $(#[$about:meta])*
        $vis:vis enum $enum:ident {
            $($(#[$doc:meta])* $variant:ident $(= $code:literal)? => $name:literal,)+
        }
    ) => {
        $(#[$about])*
        $vis enum $enum {
            $($(#[$doc])* $variant $(= $code)?,)+
        }

        impl $enum {
            /// All variants, in the order of their declaration.
            pub const ALL: [Self; [$($name),+].len()] = [$(Self::$variant),+];

            /// The spelling in JSON and on the command line.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)+
                }
            }
        }

        impl std::fmt::Display for $enum {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.name())
            }
        }
    };
}
pub use named;

/// A name that this version does not know.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown {what} `{name}`: use one of {known}")]
pub struct UnknownName {
    what: &'static str,
    /// The beginning of the name.
    name: String,
    known: String,
}

/// Finds the variant with this name.
pub fn find<T: Copy + fmt::Display>(what: &'static str, name: &str, all: &[T]) -> Result<T, UnknownName> {
    let names: Vec<String> = all.iter().map(T::to_string).collect();
    let found = names.iter().position(|known| known == name);
    found.map(|at| all[at]).ok_or_else(|| UnknownName {
        what,
        name: name.chars().take(40).collect(),
        known: names.join(", "),
    })
}

#[cfg(test)]
mod tests {
    named! {
        #[derive(Clone, Copy, Debug, PartialEq)]
        enum Side as "side" {
            Left => "left",
            Right => "right",
        }
    }

    #[test]
    fn names_round_trip_and_an_error_lists_the_known_names() {
        for side in Side::ALL {
            assert_eq!(side.name().parse(), Ok(side));
        }
        let error = "up".parse::<Side>().unwrap_err().to_string();
        assert_eq!(error, "unknown side `up`: use one of left, right");
    }
}
