//! A command in a message gets users' text only through `folkmoot_base::shell`. This check reads the source, so it
//! finds a forgotten call, and not a wrong one. `commands/advice.rs` pastes the commands into a shell.

use crate::harness::files::project_texts;

const PROGRAMS: [&str; 6] = ["`folkmoot ", "`sudo ", "`chmod ", "`chown ", "`mkdir ", "`virsh "];
/// Placeholders whose values have only plain characters, with the files in which they stand.
const PLAIN: [(&str, &str); 5] = [
    ("src/cli/rm.rs", "rm {collection}/ID"),
    ("src/guards/libvirt.rs", "{verb}"),
    ("src/node/data/impact.rs", "{command} --force"),
    ("src/server/resources/docs.rs", "ls {}"),
    ("simulations/lab/cluster/request.rs", "cluster start {name}"),
];
/// The arguments of a message end within this many lines.
const ARGUMENT_LINES: usize = 5;

/// The commands in this source that have a placeholder whose value is not quoted.
fn unquoted(source: &str) -> Vec<&str> {
    let mut found = Vec::new();
    for (at, program) in PROGRAMS.into_iter().flat_map(|program| source.match_indices(program)) {
        let is_comment = source[..at].rsplit('\n').next().unwrap().trim_start().starts_with("//");
        let rest = &source[at + program.len()..];
        let command = rest.split('`').next().unwrap();
        let arguments = String::from_iter(rest.lines().take(ARGUMENT_LINES));
        let is_quoted = |name: &str| {
            if name.starts_with(char::is_alphabetic) {
                source.contains(&format!(" {name} = shell::"))
            } else {
                arguments.contains("shell::") || arguments.contains(".quoted()")
            }
        };
        let mut names = command.split('{').skip(1).map(|after| after.split([':', '}']).next().unwrap());
        if !is_comment && !names.all(is_quoted) {
            found.push(command);
        }
    }
    found
}

#[test]
fn each_placeholder_in_an_advised_command_is_quoted() {
    let mut wrong = Vec::new();
    for (path, text) in project_texts() {
        let is_product = path.starts_with("src/") || path.starts_with("simulations/lab/");
        if is_product && path.ends_with(".rs") && !path.contains("tests") {
            let commands = unquoted(&text).into_iter().filter(|command| !PLAIN.contains(&(path.as_str(), *command)));
            wrong.extend(commands.map(|command| format!("{path}: {command}")));
        }
    }
    assert!(wrong.is_empty(), "fill these placeholders with a function of `shell`:\n{}", wrong.join("\n"));
}

#[test]
fn a_placeholder_without_a_call_is_found() {
    assert_eq!(unquoted(r#"format!("run `folkmoot vm stop {id}`")"#), ["vm stop {id}"]);
    assert_eq!(unquoted(r#"format!("run `chmod 600 {}`", path.display())"#), ["600 {}"]);
    assert!(unquoted(r#"format!("run `folkmoot vm stop {}`", shell::operand(id))"#).is_empty());
    assert!(unquoted(r#"let vm = shell::operand(id); format!("{id}: run `folkmoot vm stop {vm}`")"#).is_empty());
}
