//! An HTML page that shows one run. It is a single file, and needs no network.
//!
//! The page uses the styles and components of the dashboard. An import map holds each script as a `data:` URL.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value as Json, json};

macro_rules! embed {
    ($($path:literal),* $(,)?) => { &[$(($path, include_str!($path))),*] };
}

const PAGE: &str = include_str!("page/page.html");
const STYLE: &str = concat!(include_str!("../../../src/server/dashboard/style.css"), include_str!("page/page.css"));

/// Each script with its path. The file names must differ.
const SCRIPTS: &[(&str, &str)] = embed![
    "../../../src/server/dashboard/parts/text.js",
    "../../../src/server/dashboard/parts/view.js",
    "../../../src/server/dashboard/route.js",
    "../../../src/server/dashboard/vendor/hooks.js",
    "../../../src/server/dashboard/vendor/htm.js",
    "../../../src/server/dashboard/vendor/preact.js",
    "../../../src/server/dashboard/vendor/signals-core.js",
    "../../../src/server/dashboard/vendor/signals.js",
    "page/lanes.js",
    "page/report.js",
    "page/run.js",
    "page/symbols.js",
];

/// Makes the page from the output of [`json`](folkmoot_sim::report::json), or from data of the same shape.
pub fn page(data: &Json) -> String {
    let imports: Map<String, Json> = SCRIPTS.iter().map(|(path, text)| import(path, text)).collect();
    // Inside a script element, `</` could end the element and `<!--` could start a comment.
    let data = data.to_string().replace('<', "\\u003c");
    let imports = json!({ "imports": imports }).to_string();
    PAGE.replace("{style}", STYLE).replace("{imports}", &imports).replace("{data}", &data)
}

/// A `data:` URL has no folder. So a script must import the others by their file names alone.
fn import(path: &str, text: &str) -> (String, Json) {
    let mut text = text.replace("from\"./", "from\"");
    for folder in ["../", "./", "vendor/"] {
        text = text.replace(&format!("from '{folder}"), "from '");
    }
    let name = path.rsplit('/').next().unwrap_or(path);
    (name.to_owned(), json!(format!("data:text/javascript;base64,{}", STANDARD.encode(text))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_has_every_script_that_it_imports() {
        let imports: Map<String, Json> = SCRIPTS.iter().map(|(path, text)| import(path, text)).collect();
        assert_eq!(imports.len(), SCRIPTS.len());
        for (name, url) in &imports {
            let bytes = STANDARD.decode(url.as_str().unwrap().split_once(',').unwrap().1).unwrap();
            let text = String::from_utf8(bytes).unwrap().replace("from\"", "from '");
            for rest in text.split("from '").skip(1) {
                let wanted = rest.split(['\'', '"']).next().unwrap();
                assert!(imports.contains_key(wanted), "{name} imports {wanted}");
            }
        }
    }

    #[test]
    fn data_cannot_end_its_script_element() {
        let page = page(&json!({ "scenario": "</script><script>alert(1)</script>" }));
        assert_eq!(page.matches("</script>").count(), 3, "the data, the import map, and the start");
    }
}
