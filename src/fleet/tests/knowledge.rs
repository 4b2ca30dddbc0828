//! Measures how accurately and how fast two items of knowledge are compared. The pairs are model-labelled.
//! `docs/internals/figures.md` has results. `SHOW_MISSES=1` prints the pairs that got a wrong class. The speed tests
//! need `--ignored`.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use folkmoot_fleet::knowledge::{Item, Options, SimilarityIndex, compare};

const CLASSES: [&str; 4] = ["duplicate", "contradiction", "overlap", "unrelated"];

#[derive(serde::Deserialize)]
struct Pair {
    class: String,
    level: String,
    a: String,
    b: String,
}

/// The number of pairs, by labelled and found class.
type Table = BTreeMap<(String, String), u32>;

fn pairs(name: &str) -> Vec<Pair> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/knowledge").join(name);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn found(pair: &Pair) -> String {
    let verdict = compare(&pair.a, &pair.b, None, &Options::default());
    verdict.map_or("unrelated", |verdict| verdict.class.name()).to_owned()
}

fn measure<'a>(pairs: impl IntoIterator<Item = &'a Pair>) -> Table {
    let mut table = Table::new();
    for pair in pairs {
        *table.entry((pair.class.clone(), found(pair))).or_default() += 1;
    }
    table
}

fn count(table: &Table, labelled: Option<&str>, found: Option<&str>) -> f64 {
    let fits = |wanted: Option<&str>, is: &str| wanted.is_none_or(|wanted| wanted == is);
    let counted = table.iter().filter(|((l, f), _)| fits(labelled, l) && fits(found, f));
    counted.fold(0.0, |sum, (_, n)| sum + f64::from(*n))
}

fn precision(table: &Table, class: &str) -> f64 {
    count(table, Some(class), Some(class)) / count(table, None, Some(class)).max(1.0)
}

fn recall(table: &Table, class: &str) -> f64 {
    count(table, Some(class), Some(class)) / count(table, Some(class), None).max(1.0)
}

fn accuracy(table: &Table) -> f64 {
    CLASSES.iter().map(|class| count(table, Some(class), Some(class))).sum::<f64>() / count(table, None, None)
}

fn print(title: &str, table: &Table) {
    println!("{title}: {} pairs, accuracy {:.3}", count(table, None, None), accuracy(table));
    println!("{:>14} {:>9} {:>7}   found as {CLASSES:?}", "", "precision", "recall");
    for class in CLASSES {
        let row = CLASSES.map(|found| count(table, Some(class), Some(found)));
        println!("{class:>14} {:>9.3} {:>7.3}   {row:?}", precision(table, class), recall(table, class));
    }
}

fn report(title: &str, pairs: &[Pair]) -> Table {
    let table = measure(pairs);
    print(title, &table);
    for level in ["easy", "hard"] {
        print(level, &measure(pairs.iter().filter(|pair| pair.level == level)));
    }
    if std::env::var_os("SHOW_MISSES").is_some() {
        for pair in pairs.iter().filter(|pair| found(pair) != pair.class) {
            let why = compare(&pair.a, &pair.b, None, &Options::default()).map(|verdict| (verdict.score, verdict.why));
            println!("{} as {}: {} <> {}\n    {why:?}", pair.class, found(pair), pair.a, pair.b);
        }
    }
    table
}

#[test]
fn the_labelled_pairs_reach_the_minimum_precision_and_recall() {
    let pairs = pairs("labelled.jsonl");
    assert!(pairs.len() >= 300);
    let table = report("labelled", &pairs);
    for (class, precision_min, recall_min) in
        [("duplicate", 0.93, 0.61), ("contradiction", 0.98, 0.61), ("overlap", 0.79, 0.97), ("unrelated", 0.65, 0.97)]
    {
        assert!(precision(&table, class) >= precision_min, "precision of {class}");
        assert!(recall(&table, class) >= recall_min, "recall of {class}");
    }
}

/// These pairs and the labelled ones were used to choose the detector. So their result says less than the result of the
/// held-out pairs.
#[test]
fn the_second_set_is_measured() {
    let pairs = pairs("second.jsonl");
    assert!(pairs.len() >= 100);
    let table = report("second set", &pairs);
    assert!(accuracy(&table) >= SECOND_MIN, "accuracy {}", accuracy(&table));
}

/// These pairs were not used to choose any rule or word. The test prints the result, and fails only if it becomes
/// clearly worse.
#[test]
fn the_held_out_pairs_are_measured() {
    let pairs = pairs("heldout.jsonl");
    assert!(pairs.len() >= 110);
    let table = report("held out", &pairs);
    assert!(accuracy(&table) >= HELD_OUT_MIN, "accuracy {}", accuracy(&table));
}

/// A little below the measured accuracy.
const SECOND_MIN: f64 = 0.74;
const HELD_OUT_MIN: f64 = 0.64;

/// A fixed sequence of random numbers (Steele, Lea, Flood, "Fast Splittable Pseudorandom Number Generators", OOPSLA
/// 2014).
struct Rng(u64);

impl Rng {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, n: usize) -> usize {
        (self.next() % n as u64) as usize
    }

    /// Draws the rank of a word. As in real texts, its frequency is proportional to one over the rank, and rank 0 is
    /// the most frequent.
    fn rank(&mut self, n: usize) -> usize {
        let uniform = (self.next() >> 11) as f64 / (1u64 << 53) as f64;
        ((n as f64).powf(uniform) as usize).saturating_sub(1).min(n - 1)
    }
}

const VOCABULARY: usize = 5_000;

fn vocabulary() -> Vec<String> {
    const SYLLABLES: [&str; 18] = [
        "ka", "lo", "mer", "tin", "su", "ra", "vel", "dor", "pi", "gan", "het", "bo", "cul", "nem", "fa", "zu", "wik",
        "jor",
    ];
    let word = |n: usize| [n % 18, n / 18 % 18, n / 324 % 18].map(|at| SYLLABLES[at]).concat();
    (0..VOCABULARY).map(|n| word(n * 7 + 1)).collect()
}

/// 10 to 30 words: a host, function words, numbers with units, states, and other words that are as frequent as in real
/// texts.
fn sentence(words: &[String], rng: &mut Rng) -> String {
    const FUNCTION: [&str; 10] = ["the", "of", "and", "is", "not", "in", "was", "with", "after", "for"];
    const STATES: [&str; 8] = ["enabled", "disabled", "up", "down", "fast", "slow", "stable", "full"];
    let mut text = vec![format!("web-{}", rng.below(2_000))];
    for _ in 0..9 + rng.below(21) {
        text.push(match rng.below(20) {
            0..=6 => FUNCTION[rng.below(10)].to_owned(),
            7 => STATES[rng.below(8)].to_owned(),
            8 => format!("{} ms", rng.below(1_000)),
            _ => words[rng.rank(VOCABULARY)].clone(),
        });
    }
    text.join(" ")
}

fn item(n: usize, content: String) -> Item {
    Item {
        id: format!("{n:016x}"),
        kind: "fact".to_owned(),
        content,
        source: format!("agent-{}", n % 100),
        confidence: 0.9,
        urgency: 1,
        priority: 1,
        embedding: None,
        model: None,
        at_ms: n as u64,
    }
}

/// The most expensive texts that a sender can write: they are very long, have more clauses than a check reads, and are
/// all similar.
#[test]
#[ignore = "it measures time, so nothing else should run"]
fn a_check_among_the_longest_texts_is_bounded() {
    let words = vocabulary();
    let mut rng = Rng(11);
    let mut index = SimilarityIndex::new();
    let long = |rng: &mut Rng| {
        let sentences: Vec<String> = (0..400).map(|_| sentence(&words, rng)).collect();
        sentences.join(". ").chars().take(60_000).collect::<String>()
    };
    for n in 0..100 {
        index.insert(item(n, long(&mut rng))).unwrap();
    }
    let asked = item(1_000, long(&mut rng));
    let started = Instant::now();
    let findings = index.similar(&asked, &Options::default()).len();
    println!("a check among texts of 60 KB: {:.1?}, {findings} findings", started.elapsed());
    assert!(started.elapsed() < Duration::from_secs(5));
}

fn resident_bytes() -> usize {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    pages.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok()).unwrap_or_default() * 4096
}

/// Half of the checked items are variants of stored ones. This is the expensive case, because many items are similar.
#[test]
#[ignore = "half a minute; it measures time, so nothing else should run"]
fn a_check_against_a_hundred_thousand_items_takes_less_than_ten_milliseconds() {
    const ITEMS: usize = 100_000;
    const CHECKS: usize = 1_000;
    let words = vocabulary();
    let mut rng = Rng(7);
    let texts: Vec<String> = (0..ITEMS).map(|_| sentence(&words, &mut rng)).collect();
    let before = resident_bytes();
    let started = Instant::now();
    let mut index = SimilarityIndex::new();
    for (n, text) in texts.iter().enumerate() {
        index.insert(item(n, text.clone())).unwrap();
    }
    let took = started.elapsed();
    let bytes = resident_bytes().saturating_sub(before);
    println!(
        "{ITEMS} items in {took:.1?}, {} bytes each; {} of it text",
        bytes / ITEMS,
        texts.iter().map(String::len).sum::<usize>() / ITEMS
    );
    let mut times = Vec::new();
    let mut findings = 0;
    for n in 0..CHECKS {
        let text = match n % 2 {
            0 => sentence(&words, &mut rng),
            _ => texts[rng.below(ITEMS)].replace("is", "is not"),
        };
        let asked = item(ITEMS + n, text);
        let started = Instant::now();
        findings += index.similar(&asked, &Options::default()).len();
        times.push(started.elapsed());
    }
    times.sort();
    let at = |share: f64| times[((CHECKS - 1) as f64 * share) as usize];
    println!("a check: p50 {:.2?}, p99 {:.2?}, longest {:.2?}; {findings} findings", at(0.5), at(0.99), at(1.0));
    assert!(findings >= CHECKS / 2, "{findings}: each variant finds its original");
    assert!(at(0.99) < Duration::from_millis(10), "p99 is {:?}", at(0.99));
}
