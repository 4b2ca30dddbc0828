//! Enums whose variants have names, for use in JSON, in schemas and on the command line.

use std::fmt;
use std::marker::PhantomData;
use std::str::FromStr;

/// Defines an enum with a name for each variant. The enum gets `ALL`, `name` and `Display`. With `as "what it is"`, it
/// also implements `FromStr`.
#[doc(hidden)]
#[macro_export]
macro_rules! named_enum {
    (
        $(#[$about:meta])*
        $vis:vis enum $enum:ident as $what:literal { $($body:tt)* }
    ) => {
        $crate::named::named! { $(#[$about])* $vis enum $enum { $($body)* } }

        impl std::str::FromStr for $enum {
            type Err = $crate::named::UnknownName;

            fn from_str(name: &str) -> Result<Self, Self::Err> {
                $crate::named::find($what, name, &Self::ALL, Self::name)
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
pub use named_enum as named;
use serde::de::{Deserializer, Visitor};
use serde::{Deserialize, de};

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
pub fn find<T: Copy>(
    what: &'static str,
    name: &str,
    all: &[T],
    name_of: fn(T) -> &'static str,
) -> Result<T, UnknownName> {
    all.iter().copied().find(|known| name_of(*known) == name).ok_or_else(|| UnknownName {
        what,
        name: name.chars().take(40).collect(),
        known: Vec::from_iter(all.iter().copied().map(name_of)).join(", "),
    })
}

/// A value that is written as its name.
#[derive(Clone, Copy, Debug)]
pub struct Named<T>(pub T);

impl<T: fmt::Display> serde::Serialize for Named<T> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de, T: FromStr<Err: fmt::Display>> Deserialize<'de> for Named<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Name<T>(PhantomData<T>);
        impl<T: FromStr<Err: fmt::Display>> Visitor<'_> for Name<T> {
            type Value = Named<T>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a name in quotes")
            }
            fn visit_str<E: de::Error>(self, name: &str) -> Result<Named<T>, E> {
                name.parse().map(Named).map_err(E::custom)
            }
        }
        deserializer.deserialize_str(Name(PhantomData))
    }
}

#[cfg(test)]
mod tests {
    use super::named;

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
