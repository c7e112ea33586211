//! Refuses retired words where users read them: in the API, flags, settings, metrics, the Python package, help texts and docs.
//! The glossary is in `docs/concepts/README.md`. The messages in `docs/operation/troubleshooting.md` must be those of the programs.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use kvkeep_tests::node::binary;

/// Words that no name may contain, and the word to use instead. A name is split at underscores, dashes and capital letters.
const RETIRED_NAMES: &[(&str, &str)] = &[
    ("position", "block, or index"),
    ("positions", "blocks"),
    ("chain", "prefix"),
    ("chains", "prefixes"),
    ("match", "lookup"),
    ("matches", "lookups"),
    ("matched", "found, or prefix"),
    ("format", "layout"),
    ("formats", "layouts"),
    ("revision", "weights id, or weights version"),
    ("cls", "durability"),
    ("shard", "rank"),
    ("shards", "ranks"),
    ("verb", "method"),
    ("verbs", "methods"),
    ("way", "transport"),
    ("patience", "timeout"),
    ("wish", "options"),
    ("place", "buffer, or location"),
    ("places", "buffers"),
    ("home", "node"),
    ("hbm", "gpu"),
    ("sweep", "gc"),
    ("swept", "collected"),
    ("l1", "gpu"),
    ("l2", "dram"),
    ("l3", "nvme"),
    ("straight", "direct"),
    ("room", "space, or capacity"),
    ("keeper", "owner"),
    ("fidelity", "(deleted)"),
];

/// The names in which the word means a state of a session, as in the glossary, and not a version of the weights.
const SESSION_REVISIONS: &[&str] =
    &["revision", "if_revision", "since_revision", "SessionRevision", "tokens_with_revision"];

/// Phrases that no help text and no page may contain, and what to write instead.
const RETIRED_PHRASES: &[(&str, &str)] = &[
    ("attention kv", "KV cache"),
    ("anew", "again"),
    ("for so long", "for this long"),
    ("so many of", "this many of"),
    ("at most so many", "at most this many"),
    ("look-up", "lookup"),
    ("without a word", "without an error"),
    ("unless told", "by default"),
    ("said so", "with a message"),
    ("let go", "release"),
    ("lets go", "releases"),
    ("will not have us", "rejected this engine"),
    ("is told", "receives"),
    ("are told", "receive"),
    ("what is here", "cached blocks"),
    ("has gone", "has left, or is lost"),
    ("class `cache`", "durability `cached`"),
    ("class `durable`", "durability `durable`"),
    ("the matched", "the found"),
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn read(path: impl AsRef<Path>) -> String {
    let path = root().join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// The files below a folder whose name ends like this.
fn files(folder: &str, end: &str) -> Vec<PathBuf> {
    let (mut found, mut folders) = (Vec::new(), vec![root().join(folder)]);
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).expect("a folder of the repository") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                folders.push(path);
            } else if path.to_string_lossy().ends_with(end) {
                found.push(path);
            }
        }
    }
    assert!(!found.is_empty(), "{folder} has no files *{end}");
    found
}

fn identifiers(text: &str) -> impl Iterator<Item = String> + '_ {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|name| !name.is_empty()).map(str::to_owned)
}

/// The words of a name in lower case: `MaxLookupQueries` and `max-lookup-queries` have the same.
fn words(name: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut before = ' ';
    for c in name.chars() {
        if c == '_' || c == '-' || (c.is_ascii_uppercase() && before.is_ascii_lowercase()) {
            words.push(String::new());
        }
        if c.is_ascii_alphanumeric() {
            words.last_mut().expect("one word at least").push(c.to_ascii_lowercase());
        }
        before = c;
    }
    words
}

/// Why a name is refused, if it is.
fn retired(name: &str) -> Option<String> {
    if SESSION_REVISIONS.contains(&name) {
        return None;
    }
    let words = words(name);
    if words.len() > 1 && words.last().is_some_and(|w| w == "max") {
        return Some(format!("{name}: a limit begins with `max`"));
    }
    let (old, new) = RETIRED_NAMES.iter().find(|(old, _)| words.iter().any(|word| word == old))?;
    Some(format!("{name}: write {new} instead of {old}"))
}

fn assert_none_retired(what: &str, names: impl IntoIterator<Item = String>) {
    let names: BTreeSet<_> = names.into_iter().collect();
    assert!(names.len() > 10, "{what}: only {names:?} were found");
    let wrong: Vec<_> = names.iter().filter_map(|name| retired(name)).collect();
    assert!(wrong.is_empty(), "{what} has retired names:\n  {}", wrong.join("\n  "));
}

/// The help text of a program and of all its commands.
fn help(program: &Path, command: &mut Vec<String>) -> String {
    let output = Command::new(program).args(&*command).arg("--help").output().expect("the program starts");
    assert!(output.status.success(), "{program:?} {command:?} --help: {output:?}");
    let mut text = String::from_utf8(output.stdout).expect("a help text is UTF-8");
    let commands = text.split("Commands:\n").nth(1).map_or_else(Vec::new, |rest| {
        let lines = rest.lines().take_while(|line| !line.is_empty());
        lines.filter(|line| line.starts_with("  ") && !line.starts_with("   ")).map(str::to_owned).collect()
    });
    for name in commands.iter().filter_map(|line| line.split_whitespace().next()).filter(|name| *name != "help") {
        command.push(name.to_owned());
        text.push_str(&help(program, command));
        command.pop();
    }
    text
}

fn help_texts() -> String {
    let programs = ["kvkeepd", "kvkeepctl", "kvkeep-bench", "kvkeep-gateway"];
    programs.map(|program| help(&binary(program), &mut Vec::new())).concat()
}

#[test]
fn the_api_has_no_retired_names() {
    let code = |path: PathBuf| {
        let text = std::fs::read_to_string(path).expect("a proto file");
        text.lines().map(|line| line.split("//").next().unwrap_or_default().to_owned() + "\n").collect::<String>()
    };
    let text: String = files("proto/kvkeep", ".proto").into_iter().map(code).collect();
    assert_none_retired("the API", identifiers(&text));
}

#[test]
fn flags_have_no_retired_names() {
    let text = help_texts();
    let flags = text.split_whitespace().filter_map(|word| word.trim_start_matches(['[', '(']).strip_prefix("--"));
    let names = flags.map(|flag| flag.chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '-').collect());
    // `sweep` is retired as a name of the garbage collection. The planner uses it in its usual meaning: to try many values.
    assert_none_retired("the command line", names.filter(|name: &String| name != "sweep"));
}

#[test]
fn settings_have_no_retired_names() {
    let folder = tempfile::tempdir().expect("a folder");
    let output = Command::new(binary("kvkeepd"))
        .args(["config", "show", "--nvme-bytes", "1GiB", "--dram-bytes", "256MiB", "--data-dir"])
        .arg(folder.path())
        .output()
        .expect("kvkeepd starts");
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).expect("TOML is UTF-8");
    let names = text.lines().filter_map(|line| line.split(['=', ']']).next());
    assert_none_retired("the configuration", names.map(|name| name.trim_matches(['[', ' ']).to_owned()));
}

#[test]
fn metrics_have_no_retired_names() {
    // That crate lists the old names, which stay as aliases.
    let sources =
        files("kvstore", ".rs").into_iter().filter(|p| !p.starts_with(root().join("kvstore/support/deprecated")));
    let text: String = sources.map(|p| std::fs::read_to_string(p).expect("a source")).collect();
    let names = text.split("\"kvkeep_").skip(1).filter_map(|rest| identifiers(rest).next());
    assert_none_retired("the metrics", names);
}

#[test]
fn the_python_package_has_no_retired_names() {
    let text = read("python/kvkeep/_native.pyi");
    // Without docstrings and comments. Inside of string literals are values that users write, so they stay.
    let code = text.split("\"\"\"").step_by(2).collect::<String>();
    let code: String = code.lines().map(|line| line.split('#').next().unwrap_or_default().to_owned() + "\n").collect();
    assert_none_retired("the Python package", identifiers(&code).filter(|name| name != "cls"));
}

#[test]
fn help_texts_and_pages_have_no_retired_phrases() {
    let mut pages = vec![("the help texts".to_owned(), help_texts()), ("README.md".to_owned(), read("README.md"))];
    pages.extend(files("docs", ".md").into_iter().map(|path| {
        (
            path.file_name().expect("a name").to_string_lossy().into_owned(),
            std::fs::read_to_string(path).expect("a page"),
        )
    }));
    let mut wrong = Vec::new();
    for (name, text) in pages {
        let text = text.to_lowercase().split_whitespace().collect::<Vec<_>>().join(" ");
        for (old, new) in RETIRED_PHRASES.iter().filter(|(old, _)| text.contains(old)) {
            wrong.push(format!("{name}: write {new:?} instead of {old:?}"));
        }
    }
    assert!(wrong.is_empty(), "retired phrases:\n  {}", wrong.join("\n  "));
}

#[test]
fn retired_names_are_found() {
    for name in ["batch_keys_max", "first_position", "MatchQuery", "--kv-format", "get_straight_parts"] {
        assert!(retired(name).is_some(), "{name}");
    }
    for name in ["max_batch_keys", "first_block", "LookupQuery", "max", "information"] {
        assert_eq!(retired(name), None);
    }
}

/// Administrators search the page for the message that they see.
#[test]
fn the_messages_on_the_troubleshooting_page_exist() {
    let sources = ["kvstore", "raft/src", "ops/ctl/src"].map(|folder| files(folder, ".rs")).concat();
    let source = sources.into_iter().map(|path| std::fs::read_to_string(path).expect("a source")).collect::<String>();
    // A long text continues after a backslash at the end of its line.
    let source = source.split("\\\n").map(str::trim_start).collect::<String>();
    let page = read("docs/operation/troubleshooting.md");
    let messages: Vec<_> = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next()).collect();
    assert!(messages.len() > 30, "{messages:?}");
    let is_real = |message: &&str| message.split("...").all(|part| source.contains(part.trim()));
    let wrong: Vec<_> = messages.into_iter().filter(|message| !is_real(message)).collect();
    assert!(wrong.is_empty(), "no program has these messages:\n  {}", wrong.join("\n  "));
}

/// A loop with a deadline of its own ignores `KVKEEP_TEST_PATIENCE`.
#[test]
fn tests_wait_with_eventually() {
    const FOLDERS: [&str; 5] =
        ["tests/server", "kvstore/node/tests", "kvstore/tiers/tests", "ops/ctl/tests", "raft/tests"];
    let mut loops = Vec::new();
    for path in FOLDERS.into_iter().flat_map(|folder| files(folder, ".rs")) {
        let text = read(&path);
        let lines: Vec<_> = text.lines().map(str::trim).collect();
        for (index, pair) in lines.windows(2).enumerate() {
            let has_deadline = pair[0].contains(".elapsed() <") || pair[0].contains("Instant::now() <");
            if pair[0].starts_with("assert!") && has_deadline && pair[1].contains("::sleep(") {
                loops.push(format!("{}:{}", path.display(), index + 1));
            }
        }
    }
    assert!(loops.is_empty(), "use `kvkeep_waiting::eventually` instead of these loops: {loops:#?}");
}
