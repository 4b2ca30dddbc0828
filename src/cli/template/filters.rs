//! The filters that quote a value for the program that reads the file. Each refuses what it cannot keep as text.

use folkmoot_contract::base::shell::quote;
use minijinja::value::{Kwargs, ValueKind};
use minijinja::{Environment, Error, ErrorKind, Value};

/// nginx refuses its whole configuration if one parameter, with its quotes, is longer.
const NGINX_PARAMETER_BYTES_MAX: usize = 4_095;

pub fn add_to(environment: &mut Environment<'_>) {
    environment.add_filter("tojson", to_json);
    environment.add_filter("shell", shell);
    environment.add_filter("nginx", nginx);
}

/// The library's filter turns an undefined value into `null`, even in strict mode.
fn to_json(value: &Value, indent: Option<Value>, options: Kwargs) -> Result<Value, Error> {
    if value.is_undefined() {
        return Err(ErrorKind::UndefinedError.into());
    }
    minijinja::filters::tojson(value, indent, options)
}

/// One word of a POSIX shell.
fn shell(value: &Value) -> Result<String, Error> {
    let text = text_of(value, "shell")?;
    if text.contains('\0') {
        return Err(invalid("a shell cannot hold the character NUL: remove it from the value"));
    }
    Ok(quote(&text).into_owned())
}

/// One parameter of a directive. Some directives expand variables even in quotes, and nginx has no escape for `$`. So
/// only the author of the template knows what to write for it.
fn nginx(value: &Value, options: Kwargs) -> Result<String, Error> {
    let dollar: Option<String> = options.get("dollar")?;
    options.assert_all_used()?;
    let mut quoted = String::from('"');
    for character in text_of(value, "nginx")?.chars() {
        match (character, &dollar) {
            ('"' | '\\', _) => quoted.extend(['\\', character]),
            ('$', Some(dollar)) => quoted.push_str(dollar),
            ('$', None) => {
                return Err(invalid(
                    "nginx may take the `$` in this value for a variable. Add `geo $dollar { default \"$\"; }` to its \
                     block `http`, and write `nginx(dollar=\"${dollar}\")`. For a directive without variables, write \
                     `nginx(dollar=\"$\")`",
                ));
            }
            // nginx would copy a line break into a header, where it begins the next one.
            ('\0' | '\r' | '\n', _) => {
                return Err(invalid("a value for nginx cannot have a line break or NUL: remove it with `replace`"));
            }
            _ => quoted.push(character),
        }
    }
    quoted.push('"');
    if quoted.len() > NGINX_PARAMETER_BYTES_MAX {
        return Err(invalid(format!("nginx takes at most {NGINX_PARAMETER_BYTES_MAX} bytes: shorten the value")));
    }
    Ok(quoted)
}

fn text_of(value: &Value, filter: &str) -> Result<String, Error> {
    match value.kind() {
        ValueKind::String | ValueKind::Number => Ok(value.to_string()),
        // Jinja would write `True`.
        ValueKind::Bool => Ok(value.is_true().to_string()),
        ValueKind::Undefined => Err(ErrorKind::UndefinedError.into()),
        ValueKind::Seq | ValueKind::Iterable => {
            Err(invalid(format!("`{filter}` takes one value. For a list, write `map(\"{filter}\") | join(\" \")`")))
        }
        kind => Err(invalid(format!("`{filter}` takes a text, but got {kind}. For JSON, write `tojson | {filter}`"))),
    }
}

pub fn invalid(error: impl ToString) -> Error {
    Error::new(ErrorKind::InvalidOperation, error.to_string())
}
