//! The plan as one HTML file that needs no network. Its scripts only add the values of charts and the choice of an axis.

use super::answer::{self, COMPARED};
use super::figures::{Evaluation, Side};
use super::sheet::{Derivation, Figure, Sheet};
use super::units::Unit;
use super::variations::Variations;
use super::{Plan, advice, charts};
use crate::policy::sampling::SAMPLES;

/// The columns of the tables of other setups.
const COLUMNS: [(&str, &str); 6] = [
    ("tokens from a cache", "hit_rate"),
    ("first token, p95", "ttft_p95"),
    ("KVKeep per day", "cost.store"),
    ("saving per day", "saving"),
    ("beyond offloading", "saving_over_offloading"),
    ("per million tokens", "cost_per_million"),
];
/// Number of settings that are shown for each answer.
const MAX_INFLUENCES: usize = 5;

/// Returns the page.
pub fn of(plan: &Plan, variations: &Variations) -> String {
    let answer = answer::of(plan);
    let caveats =
        plan.warnings.iter().chain(&answer.caveats).map(|caveat| format!("<p class=caveat>{}</p>", escape(caveat)));
    let assumptions = advice::assumptions(plan)
        .into_iter()
        .map(|(subject, text)| format!("<dt>{subject}</dt><dd>{}</dd>", escape(&text)));
    let findings =
        advice::findings(plan, variations).into_iter().map(|finding| format!("<li>{}</li>", escape(&finding)));
    let body = [
        format!("<h1><strong>{}:</strong> {}</h1>", escape(&answer.verdict), escape(&answer.reasons)),
        caveats.collect(),
        comparison(plan, answer.choice),
        "<p class=note>All columns have the same engines. Each underlined number leads to its formula, and the plan rests on these <a \
         href=#assumptions>assumptions</a>.</p>"
            .to_owned(),
        section("Worth knowing", &format!("<ul>{}</ul>", findings.collect::<String>())),
        sources(plan.chosen()),
        times(plan.chosen()),
        resources(&plan.chosen().sheet),
        curve(plan, variations),
        search(plan),
        influences(plan, variations),
        growth(plan, variations),
        section(
            "Assumptions",
            &format!(
                "<dl id=assumptions>{}</dl><p class=note>Values that you have not set are typical ones, and not those of your hardware. \
                 <a href=#inputs>All inputs</a> shows where each comes from.</p>",
                assumptions.collect::<String>()
            ),
        ),
        numbers(&plan.chosen().sheet),
    ];
    let script = [include_str!("report.js"), kvkeep_charts::SCRIPT].concat();
    let page = include_str!("report.html").replace("/*SCRIPT*/", &script).replace("/*CHARTS*/", kvkeep_charts::STYLE);
    page.replace("<!--BODY-->", &body.concat())
}

fn escape(text: &str) -> String {
    kvkeep_charts::escape(&kvkeep_input::printable(text))
}

fn section(title: &str, content: &str) -> String {
    format!("<section><h2>{title}</h2>{content}</section>\n")
}

/// Makes a table. The cells are HTML.
fn table(class: &str, head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let head: String = head.iter().map(|title| format!("<th>{title}</th>")).collect();
    let rows: String = rows.into_iter().map(|cells| format!("<tr><td>{}</td></tr>", cells.join("</td><td>"))).collect();
    format!(
        "<div class=scroll><table class=\"{class}\"><thead><tr>{head}</tr></thead><tbody>{rows}</tbody></table></div>"
    )
}

/// Returns a number with a link to its formula.
fn linked(sheet: &Sheet, name: &str) -> String {
    format!("<a class=number href=\"#{name}\">{}</a>", sheet.show(name))
}

/// Makes a table with a column for each side. A row has its label and the name of KVKeep's figure.
fn sides<'a>(class: &str, sheet: &Sheet, rows: impl IntoIterator<Item = (String, &'a str)>) -> String {
    let row = |(label, name)| {
        let cells = Side::ALL.map(|side| side.figure(sheet, name).map_or("–".to_owned(), |name| linked(sheet, name)));
        [label].into_iter().chain(cells).collect()
    };
    let head = Vec::from_iter([""].into_iter().chain(Side::ALL.map(Side::title)));
    table(&format!("numbers {class}"), &head, rows.into_iter().map(row))
}

fn comparison(plan: &Plan, choice: Option<Side>) -> String {
    // A rival can win with another setup of the search than the one in this table.
    let is_shown = |side: &Side| plan.goals.shortfall_of(plan.chosen(), *side) == 0.0;
    let class = choice.filter(is_shown).map_or(String::new(), |side| format!("choice{}", side as u8));
    sides(&class, &plan.chosen().sheet, COMPARED.map(|(label, name)| (label.to_owned(), name)))
}

/// A part of a whole: the number of its colour, its label, and the name of KVKeep's figure.
type Slice = (u8, &'static str, &'static str);

/// Shows the parts of a whole as a bar for each side, and as a table.
fn slices(chosen: &Evaluation, slices: &[Slice]) -> String {
    let shown = || slices.iter().filter(|(.., name)| Side::ALL.iter().any(|side| chosen.value(*side, name) > 0.0));
    let sums = Side::ALL.map(|side| shown().map(|(.., name)| chosen.value(side, name)).sum());
    let whole = sums.into_iter().fold(f64::MIN_POSITIVE, f64::max);
    let bar = |side: Side| {
        let piece = |(color, label, name): &Slice| {
            format!(
                "<i class=c{color} style=\"width:{:.2}%\" title=\"{label}\"></i>",
                chosen.value(side, name) / whole * 100.0
            )
        };
        format!(
            "<div class=bar><span>{}</span><div>{}</div></div>",
            side.title(),
            shown().map(piece).collect::<String>()
        )
    };
    let rows = shown().map(|(color, label, name)| (format!("<i class=\"key c{color}\"></i>{label}"), *name));
    Side::ALL.map(bar).concat() + &sides("", &chosen.sheet, rows)
}

fn sources(chosen: &Evaluation) -> String {
    let tiers = [
        (0, "the engine's own cache", "hit.engine"),
        (1, "KVKeep in GPU memory", "hit.gpu"),
        (2, "DRAM", "hit.dram"),
        (3, "NVMe", "hit.nvme"),
        (4, "other nodes", "hit.remote"),
        (5, "computed", "computed"),
    ];
    section("Where the prompt tokens come from", &slices(chosen, &tiers))
}

fn times(chosen: &Evaluation) -> String {
    let steps = [
        (2, "lookup, and loading from DRAM", "mean.dram"),
        (3, "loading from NVMe", "mean.nvme"),
        (4, "loading from other nodes", "mean.remote"),
        (0, "waiting for the engine and its steps", "mean.wait"),
        (5, "prefill", "mean.prefill"),
    ];
    let content = format!(
        "<p>The chart shows how many requests have their first token after a time.</p><div class=plot id=plot-ttft>{}</div>\
         <p>The average request needs its time for these steps:</p>{}",
        charts::ttft(chosen),
        slices(chosen, &steps)
    );
    section("Time to first token", &content)
}

fn resources(sheet: &Sheet) -> String {
    let list = |title, names: &[&str]| {
        table(
            "numbers",
            &[title, ""],
            names
                .iter()
                .map(|name| vec![sheet.figure(name).meaning.trim_end_matches('.').to_owned(), linked(sheet, name)]),
        )
    };
    let load = [
        "engine_load",
        "nvme_writes_per_day",
        "nvme_wear",
        "nvme_load",
        "network_mean",
        "network_peak",
        "directory_bytes",
    ];
    let money = [
        "gpu_hours_saved",
        "gpu_cost_saved",
        "cost.dram",
        "cost.nvme",
        "cost.nodes",
        "cost.store",
        "saving",
        "saving_over_offloading",
    ];
    section("Load and cost of KVKeep", &(list("load", &load) + &list("cost", &money)))
}

fn curve(plan: &Plan, variations: &Variations) -> String {
    let error = variations.curve.iter().map(|point| point.estimate.error).fold(0.0, f64::max);
    let method = match variations.sample.0 {
        1 => "It is computed from all blocks.".to_owned(),
        every => format!(
            "It is estimated from {SAMPLES} samples, each with 1 of {every} blocks. Its estimated error is at most {:.1} percentage \
             points.",
            error * 100.0
        ),
    };
    let start = if plan.busy_hour.is_some() { "is warm" } else { "starts empty" };
    let (enough, highest) = variations.enough();
    let text = format!(
        "<p>At most {} of the prompt tokens can come from a cache, and {} for all nodes together are within one point of this. The chart \
         shows the hits of one cache that receives all requests and {start}. {method}</p>",
        Unit::Share.show(highest),
        Unit::Bytes.show(enough)
    );
    section(
        "How much cache is enough",
        &format!("{text}<div class=plot id=plot-curve>{}</div>", charts::curve(variations)),
    )
}

fn results(evaluation: &Evaluation) -> impl Iterator<Item = String> {
    COLUMNS.iter().map(|(_, name)| evaluation.sheet.show(name))
}

fn search(plan: &Plan) -> String {
    let search = &plan.search;
    if search.tried.len() == 1 {
        return String::new();
    }
    let names = Vec::from_iter(search.swept.iter().map(|setting| setting.name()));
    let head = Vec::from_iter(names.iter().copied().chain(COLUMNS.map(|(title, _)| title)).chain([""]));
    let row = |(number, setup): (usize, &Evaluation)| {
        let remark = match () {
            () if number == search.best => "<b>chosen</b>",
            () if setup.is_overloaded(Side::KvKeep) => "overloaded",
            () if plan.goals.shortfall_of(setup, Side::KvKeep) > 0.0 => "misses a goal",
            () => "",
        };
        names.iter().map(|name| setup.sheet.show(name)).chain(results(setup)).chain([remark.to_owned()]).collect()
    };
    let rule = if plan.goals.are_set() {
        "is the cheapest one that meets your goals, or the closest one"
    } else {
        "has the lowest cost per token"
    };
    let content = format!(
        "<p>Each point is one setup. The chosen one {rule}.</p><div class=plot id=plot-search>{}</div><details><summary>All {} \
         setups</summary>{}</details>",
        charts::search(plan),
        search.tried.len(),
        table("numbers", &head, search.tried.iter().enumerate().map(row))
    );
    section("Other setups", &content)
}

fn influences(plan: &Plan, variations: &Variations) -> String {
    let mut content =
        "<p>Each input was halved and doubled, with the same engines. Check the first ones before you decide.</p>"
            .to_owned();
    for (title, name) in [
        ("Saving per day beyond offloading", "saving_over_offloading"),
        ("Time to first token, p95", "ttft_p95"),
        ("Tokens from a cache", "hit_rate"),
    ] {
        let all = variations.influences(plan.chosen(), name);
        let largest = all.first().map_or(1.0, |(_, change)| *change);
        let rows = all.iter().take(MAX_INFLUENCES).map(|(sensitivity, change)| {
            let info = sensitivity.setting.info();
            let input = format!(
                "{} <a href=\"#{name}\"><code>{name}</code></a><i class=weight style=\"width:{:.0}%\"></i>",
                escape(info.meaning.split(". ").next().unwrap_or_default().trim_end_matches('.')),
                change / largest * 100.0,
                name = info.name
            );
            [input].into_iter().chain(sensitivity.results.iter().map(|result| result.sheet.show(name))).collect()
        });
        content += &format!(
            "<h3>{title}: {}</h3>{}",
            linked(&plan.chosen().sheet, name),
            table("numbers", &["input", "if half", "if twice"], rows)
        );
    }
    section("What the answers depend on most", &content)
}

fn growth(plan: &Plan, variations: &Variations) -> String {
    let grown = variations.growth.iter().map(|(name, grown)| (*name, grown));
    let row = |(name, setup): (&str, &Evaluation)| {
        [name.to_owned(), setup.sheet.show("engines"), setup.sheet.show("nodes")]
            .into_iter()
            .chain(results(setup))
            .collect()
    };
    let head = Vec::from_iter(["", "engines", "nodes"].into_iter().chain(COLUMNS.map(|(title, _)| title)));
    let text = "<p>Each node keeps its sizes. The numbers of engines and nodes grow, unless you have set them.</p>";
    section(
        "Growth",
        &(text.to_owned() + &table("numbers", &head, [("today", plan.chosen())].into_iter().chain(grown).map(row))),
    )
}

/// Lists all numbers. The names in a formula are links.
fn numbers(sheet: &Sheet) -> String {
    let row = |figure: &Figure| {
        let origin = match &figure.derivation {
            Derivation::Input(origin) => escape(origin),
            Derivation::Simulated(of) => format!("from {of}"),
            Derivation::Formula(formula) => {
                let is_separator = |c: char| " (),".contains(c);
                let link = |word: &str| match word.trim_end_matches(is_separator) {
                    name if sheet.0.iter().any(|figure| figure.name == name) => {
                        format!("<a href=\"#{name}\">{name}</a>{}", &word[name.len()..])
                    }
                    _ => word.to_owned(),
                };
                format!("<code>= {}</code>", formula.split_inclusive(is_separator).map(link).collect::<String>())
            }
        };
        let (name, value) = (&figure.name, figure.unit.show(figure.value));
        vec![
            format!("<code id=\"{name}\">{name}</code>"),
            format!("<span title=\"{}\">{value}</span>", figure.value),
            escape(&figure.meaning),
            origin,
        ]
    };
    let (inputs, results): (Vec<_>, Vec<_>) =
        sheet.0.iter().partition(|figure| matches!(figure.derivation, Derivation::Input(_)));
    let list = |id: &str, title: &str, figures: Vec<&Figure>| {
        let rows = table("figures", &["name", "value", "meaning", "origin"], figures.into_iter().map(row));
        format!("<details id={id}><summary>{title}</summary>{rows}</details>")
    };
    section(
        "All numbers",
        &(list("inputs", "Inputs", inputs) + &list("results", "Results and their formulas", results)),
    )
}
