//! What a template writes is read as it was meant, by a real shell and a real nginx.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::harness::{Cluster, Ended, Http, Reaped, eventually, free_port};

const AWKWARD: [&str; 12] = [
    "",
    "two words",
    "it's \"quoted\"",
    "a;b } # c",
    "back\\slash \\n \\",
    "<a & b>",
    "grüße ✓",
    "tab\there",
    "$HOME ${host} $(echo a) `echo b`",
    "~ * ? [a] {a,b} !",
    "-n",
    "a=b",
];

/// Renders `source`, in which `VALUE` stands for a field of a document.
async fn render(cluster: &Cluster, source: &str, value: Value) -> Result<String, Ended> {
    cluster[0].http.put("config/a", json!({ "value": value })).await.ok();
    let [input, out] = ["in", "out"].map(|name| cluster.dir().join(name).display().to_string());
    fs::write(&input, source.replace("VALUE", "doc('config/a').value")).unwrap();
    let ended = cluster[0].cli(&["template", &input, &out, "--once"]).await;
    if ended.code == Some(0) { Ok(fs::read_to_string(out).unwrap()) } else { Err(ended) }
}

#[tokio::test]
async fn a_shell_reads_each_value_as_one_word() {
    let cluster = Cluster::start(1).await;
    let words = [&AWKWARD[..], &["two\nlines\n", "\r\u{1b}[0m\u{200b}"]].concat();
    let source = "printf '%s\\0' {{ VALUE | map('shell') | join(' ') }} {{ 8 | shell }} {{ true | shell }}";
    let script = render(&cluster, source, json!(words)).await.unwrap();
    for shell in ["sh", "bash"] {
        let output = Command::new(shell).args(["-c", &script]).current_dir(cluster.dir()).output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), words.join("\0") + "\x008\0true\0", "{shell}: {script}");
    }
}

#[tokio::test]
async fn a_filter_refuses_what_it_cannot_keep_as_text_and_its_advice_works() {
    let cluster = Cluster::start(1).await;
    for (filter, value, advised, expected) in [
        ("shell", json!(["a b", "c d"]), r#"map("shell") | join(" ")"#, "'a b' 'c d'"),
        ("nginx", json!({ "a": 1 }), "tojson | nginx", r#""{\"a\": 1}""#),
        ("nginx", json!("$a"), r#"nginx(dollar="${dollar}")"#, r#""${dollar}a""#),
        ("nginx", json!("$a\\"), r#"nginx(dollar="$")"#, r#""$a\\""#),
    ] {
        let refusal = render(&cluster, &format!("{{{{ VALUE | {filter} }}}}"), value.clone()).await.unwrap_err();
        assert!(refusal.stderr.contains(advised), "{refusal:?}");
        assert_eq!(render(&cluster, &format!("{{{{ VALUE | {advised} }}}}"), value).await.unwrap(), expected);
    }
    for (source, value, cause) in [
        ("{{ VALUE | shell }}", json!("a\0b"), "NUL"),
        ("{{ VALUE | nginx }}", json!("a\r\nSet-Cookie: b"), "line break"),
        ("{{ VALUE | nginx }}", json!("a".repeat(5_000)), "shorten"),
        ("{{ VALUE.misspelled | shell }}", json!({ "a": 1 }), "undefined"),
        ("{{ VALUE.misspelled | nginx }}", json!({ "a": 1 }), "undefined"),
    ] {
        let refusal = render(&cluster, source, value).await.unwrap_err();
        assert!(refusal.stderr.contains(cause), "{refusal:?}");
    }
}

#[tokio::test]
async fn no_byte_order_mark_of_a_template_reaches_its_output() {
    let cluster = Cluster::start(1).await;
    // Two files from an editor on Windows, joined with `cat`.
    let source = "\u{feff}{% set a = 1 %}\nfirst\n\u{feff}second {{ a }}\n";
    assert_eq!(render(&cluster, source, json!(1)).await.unwrap(), "first\nsecond 1\n");
}

#[tokio::test]
#[ignore = "needs nginx from .ci/install"]
async fn nginx_reads_each_value_as_one_parameter() {
    let cluster = Cluster::start(1).await;
    let port = free_port();
    let source = r#"
        daemon off; master_process off; pid pid; events {}
        http {
            access_log off;
            {% for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"] %}{{ kind }}_temp_path temp;{% endfor %}
            geo $dollar { default "$"; }
            server {
                listen 127.0.0.1:PORT;
                {% for text in VALUE %}
                location = /{{ loop.index0 }} { return 200 {{ text | nginx(dollar="${dollar}") }}; }
                {% endfor %}
            }
        }"#;
    let longest = "a".repeat(4_093);
    let texts = [&AWKWARD[..], &[longest.as_str()]].concat();
    render(&cluster, &source.replace("PORT", &port.to_string()), json!(texts)).await.unwrap();
    let mut nginx = Command::new("nginx");
    let _running = Reaped(nginx.args(["-e", "stderr", "-c", "out", "-p"]).arg(cluster.dir()).spawn().unwrap());
    let http = Http::new(&format!("http://127.0.0.1:{port}"));
    eventually("nginx", async || http.send("GET", "/0", &[], "").await, Result::is_ok).await;
    for (index, text) in texts.iter().enumerate() {
        assert_eq!(String::from_utf8(http.get(&format!("/{index}")).await.body).unwrap(), *text);
    }
}
