//! `import` reads the files that people have, and what `show` prints, `put` takes back.

use serde_json::{Value, json};

use crate::harness::{Cluster, Ended};

async fn import(cluster: &Cluster, name: &str, content: impl AsRef<[u8]>, flags: &[&str]) -> Ended {
    let file = cluster.dir().join(name);
    std::fs::write(&file, content).unwrap();
    cluster[0].cli(&[&["import", file.to_str().unwrap()], flags].concat()).await
}

fn as_saved_on_windows(text: &str) -> String {
    format!("\u{feff}{}\r\n", text.replace('\n', "\r\n"))
}

#[tokio::test]
async fn each_form_gives_the_same_documents_also_as_windows_saves_it() {
    let cluster = Cluster::start(1).await;
    let people = [("a", json!({ "name": "Lee, \"Ann\"", "age": 31 })), ("b", json!({ "name": "Bö", "age": 45 }))];
    let expected = people.clone().map(|(id, fields)| (id.to_owned(), fields));
    let exported = people.map(|(id, fields)| json!({ "collection": "people", "id": id, "fields": fields }));
    let plain = "{\"id\":\"a\",\"name\":\"Lee, \\\"Ann\\\"\",\"age\":31}\n{\"id\":\"b\",\"name\":\"Bö\",\"age\":45}\n";
    import(&cluster, "first", plain, &["--collection", "people"]).await.ok();
    let listed = cluster[0].cli(&["--json", "ls", "people"]).await.ok().to_owned();
    let named = &["--collection", "people"][..];
    for (name, text, flags) in [
        ("array.json", format!("{:#}", json!(exported)), &[][..]),
        ("one-line.json", json!(exported).to_string(), &[]),
        ("indented.json", format!("{:#}\n{:#}", exported[0], exported[1]), &[]),
        ("plain.jsonl", plain.to_owned(), named),
        ("ls.jsonl", listed, named),
        ("sheet.CSV", "id, name,age,\na,\"Lee, \"\"Ann\"\"\",31,\n,,,\n  \nb,Bö,45,\n".to_owned(), named),
        ("sheet.tsv", "id\tname\tage\na\t\"Lee, \"\"Ann\"\"\"\t31\nb\tBö\t45".to_owned(), named),
    ] {
        for text in [as_saved_on_windows(&text), text] {
            cluster[0].cli(&["rm", "people/*", "--force"]).await.ok();
            import(&cluster, name, text, flags).await.ok();
            assert_eq!(cluster[0].http.list("people").await, expected, "{name}");
        }
    }
}

#[tokio::test]
async fn no_value_is_changed_silently() {
    let cluster = Cluster::start(1).await;
    let table = "key;zip;version;on;share;note\n007;007;1.10;TRUE;0.5;\n7;123;1.5;false;2;null\n7;1;1;true;1;\n";
    let ended = import(&cluster, "t", table, &["--collection", "c", "--id-field", "key", "--delimiter", ";"]).await;
    assert!(ended.failed(1).contains("row 4: c/7 was not written: an earlier row has the same id"), "{}", ended.stderr);
    let first = json!({ "key": "007", "zip": "007", "version": "1.10", "on": true, "share": 0.5 });
    let second = json!({ "key": "7", "zip": "123", "version": "1.5", "on": false, "share": 2, "note": "null" });
    assert_eq!(cluster[0].http.list("c").await, [("007".to_owned(), first), ("7".to_owned(), second)]);

    import(&cluster, "p.csv", "id,price\n1,9.50\n2,007\n", &["--collection", "p", "--numbers", "price"]).await.ok();
    assert_eq!(cluster[0].cli(&["ls", "p", "--sum", "price"]).await.ok(), "16.5\n");

    for cell in ["n/a", "#DIV/0!", "1,234.5"] {
        let table = format!("id,hours,name\na,1.5,Ann\nb,\"{cell}\",7\nc,2,Cy\n");
        let said = import(&cluster, "h.csv", table, &["--collection", "h"]).await.stderr;
        assert!(said.contains(&format!("`hours` stays text, because line 3 has `{cell}`")), "{said}");
        assert!(!said.contains("`name`"), "{said}");
        assert_eq!(cluster[0].http.fields("h/b").await["hours"], cell);
    }

    let rounded = import(&cluster, "n", r#"[{"id":"n","n":12345678901234567890123}]"#, &["--collection", "d"]).await;
    assert!(rounded.failed(2).contains("record 1"), "{}", rounded.stderr);
    assert_eq!(cluster[0].http.list("d").await, []);
}

#[tokio::test]
async fn another_form_is_refused_once_with_its_cause() {
    let cluster = Cluster::start(1).await;
    let named = &["--collection", "c"][..];
    for (name, content, flags, cause) in [
        ("f", &b"\xff\xfe{\0}\0\n\0{\0}\0"[..], named, "UTF-16"),
        ("f", b"\x1f\x8b\x08\0\n\x01\n", named, "gzip"),
        ("f.csv", b"PK\x03\x04", named, "workbook"),
        ("f", b"id,name\na,Ann\nb,Bob\n", named, "id,name"),
        ("f", b"[{\"id\":\"a\"},\n{\"id\":\"b\"}", named, "line 2"),
        ("f", b"{\"id\":\"a\"}\n{\"id\":\"b\"}\n", &[], "--collection"),
        ("f", b"{\"name\":\"a\"}\n{\"name\":\"b\"}\n", named, "--id-field"),
        ("f.csv", b"id;name\na;Ann\n", named, "--delimiter"),
        ("f.csv", b"id,name\na,Ann\nb,B\xf6\n", named, "UTF-8"),
        ("f.csv", b"id,name\na,\"Ann\nb,Bob\n", named, "line 2 is never closed"),
        ("f.csv", b"id,name,name\na,Ann,Lee\n", named, "two columns"),
        ("f.csv", b"id,name\na,Ann\nb,Lee,Bob\n", named, "line 3 has 3 cells"),
        ("f.csv", b"id,name\na\n", named, "line 2 has 1 cell"),
        ("f.csv", b"", named, "is empty"),
    ] {
        let ended = import(&cluster, name, content, flags).await;
        assert!(ended.failed(2).contains(cause) && ended.stderr.lines().count() <= 2, "{cause}: {}", ended.stderr);
    }
    assert_eq!(cluster[0].http.list("c").await, []);
}

#[tokio::test]
async fn what_show_prints_put_takes_back() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    let schema = json!({ "fields": { "f": { "type": "lww", "default": "Donau\u{ad}dampf \"x\"" } } });
    let policy = json!({ "rules": [{ "name": "r\u{200b}\"", "collections": ["c"], "resolver": "max" }] });
    let file = cluster.dir().join("shown");
    for (command, path, definition) in
        [(&["schema"][..], "/v1/schemas/c", schema), (&["conflicts", "policy"], "/v1/policies/c", policy)]
    {
        node.http.ask("PUT", path, &[], definition).await.ok();
        let stored = async || -> Value { node.http.get(path).await.ok()["definition"].take() };
        let before = stored().await;
        for flags in [&[][..], &["--json"]] {
            std::fs::write(&file, node.cli(&[flags, command, &["show", "c"]].concat()).await.ok()).unwrap();
            node.cli(&[command, &["put", "c", file.to_str().unwrap()]].concat()).await.ok();
            assert_eq!(stored().await, before, "{command:?} {flags:?}");
        }
    }
}
