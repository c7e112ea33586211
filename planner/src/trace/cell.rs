//! The values of fields as scripts, databases and spreadsheets write them. An error completes the sentence "The value ...".

use serde_json::Value;

use super::line::id_of;

/// The error for a value that is no number with any decimal mark.
pub const NO_NUMBER: &str = "is not a number: correct it, or remove the row";
/// The error for a number whose last digits a spreadsheet has dropped.
pub const ROUNDED: &str = "was rounded by a spreadsheet: use the original file, or import the column as text";
/// How exports write that a value is absent.
const NULLS: [&str; 8] = ["", "null", "none", "nan", "na", "n/a", "<na>", "\\n"];

/// Whether a value stands for none.
pub fn is_null(value: &Value) -> bool {
    value.is_null()
        || value.as_str().is_some_and(|text| NULLS.iter().any(|null| text.trim().eq_ignore_ascii_case(null)))
}

/// Whether a text is a number of 12 or more digits as Excel saves it, such as `1.77875E+12`.
pub fn is_rounded(text: &str) -> bool {
    text.trim().split_once("E+").is_some_and(|(digits, exponent)| {
        matches!(digits.as_bytes(), [b'1'..=b'9', b'.' | b',', rest @ ..] if rest.len() <= 5)
            && exponent.parse().is_ok_and(|exponent: u8| exponent >= 11)
    })
}

/// Returns the number that a text means with this decimal mark.
fn reading(text: &str, decimal: char) -> Option<f64> {
    let (whole, fraction) = text.split_at(text.find(decimal).unwrap_or(text.len()));
    let groups: Vec<_> = whole.split([',', '.', ' ', '\u{a0}', '\u{202f}', '\'', '_']).collect();
    if let [first, others @ ..] = &groups[..]
        && !others.is_empty()
        && (!(1..=3).contains(&first.len()) || first.starts_with('0') || others.iter().any(|group| group.len() != 3))
    {
        return None;
    }
    (groups.concat() + &fraction.replacen(decimal, ".", 1)).parse().ok().filter(|number: &f64| number.is_finite())
}

/// Returns the decimal mark of a file, if this value of it makes sense with only one.
pub fn decimal_mark(value: &Value, is_whole: bool) -> Option<char> {
    let text = value.as_str()?.trim();
    match ['.', ','].map(|mark| reading(text, mark).is_some_and(|number| !is_whole || number.fract() == 0.0)) {
        [true, false] => Some('.'),
        [false, true] => Some(','),
        _ => None,
    }
}

/// Returns a number. `decimal`: the decimal mark of the file, if it is known.
pub fn number(value: &Value, decimal: Option<char>) -> Result<f64, &'static str> {
    if value.is_array() || value.is_object() {
        return Err("is not one value: write an object for each request, in pandas with orient=\"records\"");
    }
    let Some(text) = value.as_str().map(str::trim) else { return value.as_f64().ok_or(NO_NUMBER) };
    if let Ok(digits) = text.parse::<u64>() {
        return Ok(digits as f64);
    }
    match (decimal, reading(text, '.'), reading(text, ',')) {
        (Some('.'), Some(number), _) | (Some(','), _, Some(number)) => Ok(number),
        (_, None, None) => Err(NO_NUMBER),
        (Some(_), ..) => Err("has another decimal mark than the rows before it: use the same one in all rows"),
        (None, Some(point), Some(comma)) if point != comma => {
            Err("can have a decimal mark or a separator of thousands: export the numbers without the latter")
        }
        (None, Some(number), _) | (None, _, Some(number)) => Ok(number),
    }
}

/// Returns a whole number.
pub fn count(value: &Value, decimal: Option<char>) -> Result<u32, &'static str> {
    let number = number(value, decimal.or_else(|| decimal_mark(value, true)))?;
    let fits = number.fract() == 0.0 && (0.0..=f64::from(u32::MAX)).contains(&number);
    if fits { Ok(number as u32) } else { Err("is not a whole number from 0 to 4294967295") }
}

/// Parses a share, such as `40%` or `0.4`.
pub fn share(text: &str) -> Result<f64, &'static str> {
    let (number, whole) = text.trim().strip_suffix('%').map_or((text, 1.0), |percent| (percent, 100.0));
    let share = number.trim().parse::<f64>().ok().map(|number| number / whole);
    share.filter(|share| (0.0..=1.0).contains(share)).ok_or("write a share from 0% to 100%, or from 0 to 1")
}

/// Returns the id of a session, a request or a block. A whole number is its own id, with or without quotes.
pub fn id(value: &Value) -> Result<u64, &'static str> {
    match value {
        Value::Number(number) => Ok(number.as_u64().unwrap_or_else(|| id_of_text(&number.to_string()))),
        Value::String(text) if is_rounded(text) => Err(ROUNDED),
        Value::String(text) => Ok(id_of_text(text.trim())),
        _ => Err("is not an id: write a number or a text"),
    }
}

fn id_of_text(text: &str) -> u64 {
    // pandas writes `7.0` if another row has no value.
    let digits = text.strip_suffix(".0").unwrap_or(text);
    let number = digits.parse().ok().or_else(|| digits.parse().ok().map(i64::cast_unsigned));
    number.unwrap_or_else(|| {
        let is_hexadecimal = text.bytes().all(|c| c.is_ascii_hexdigit() || b"xX-".contains(&c));
        if is_hexadecimal { id_of(text.to_ascii_lowercase().as_bytes()).0 } else { id_of(text.as_bytes()).0 }
    })
}

/// Returns the ids of an array, or of a text such as `[1, 2]`, `{1,2}`, `['a', 'b']` or `1 2`.
pub fn ids(value: &Value) -> Result<Vec<u64>, &'static str> {
    const WRONG: &str = "is not a list of ids, such as [11, 12]";
    match value {
        Value::Array(items) => items.iter().map(|item| id(item).map_err(|_| WRONG)).collect(),
        Value::String(text) if text.starts_with("System.") => {
            Err("is only the type of a list: in PowerShell, join its ids with -join ' ' before Export-Csv")
        }
        Value::String(text) => {
            let text = text.trim();
            let opens = text.starts_with(['[', '{', '(']);
            let closes = text.ends_with([']', '}', ')']);
            if opens != closes || text.contains("...") {
                return Err("is a shortened list: export all of its ids, and put a list with commas in quotes");
            }
            let items = text.split(|c: char| c.is_whitespace() || ",;|[]{}()'\"".contains(c));
            // NumPy writes the items of a list as `np.int64(11)`.
            Ok(items.filter(|item| !item.is_empty() && !item.starts_with("np.")).map(id_of_text).collect())
        }
        Value::Number(_) => id(value).map(|id| vec![id]),
        _ => Err(WRONG),
    }
}

/// Returns a truth value.
pub fn flag(value: &Value) -> Result<bool, &'static str> {
    match value.to_string().trim_matches(['"', ' ']).to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "1" => Ok(true),
        "false" | "f" | "no" | "0" => Ok(false),
        _ => Err("is neither true nor false"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_number_with_one_meaning_is_read_and_one_with_two_needs_the_mark_of_its_file() {
        for text in ["1234.5", " 1234,5", "1,234.5", "1.234,5", "1\u{a0}234,5", "1'234.5", "1.2345E+03", "1,2345e3"] {
            assert_eq!(number(&json!(text), None), Ok(1234.5), "{text}");
        }
        assert!(number(&json!("1,500"), None).unwrap_err().contains("thousands"));
        assert_eq!([',', '.'].map(|mark| number(&json!("1,500"), Some(mark))), [Ok(1.5), Ok(1500.0)]);
        assert_eq!(["1,234", "1.234", "1234.0"].map(|text| count(&json!(text), None)), [Ok(1234); 3]);
        for text in ["inf", "about 3", "1.2.3", "1.5", "-1", "512.000"] {
            assert!(count(&json!(text), None).is_err(), "{text}");
        }
    }

    #[test]
    fn an_id_is_the_same_in_all_of_its_spellings_and_differs_from_others() {
        let spellings = [
            vec![json!(7), json!("7"), json!(7.0), json!(" 7.0")],
            vec![json!(-7), json!("-7")],
            vec![json!("0xAB"), json!("0xab")],
            vec![json!("1e3")],
            vec![json!("1000")],
            vec![json!("Zg")],
            vec![json!("zg")],
        ];
        let different: std::collections::HashSet<_> = spellings.iter().flatten().map(id).collect();
        assert!(spellings.iter().all(|same| same.iter().all(|one| id(one) == id(&same[0]))));
        assert_eq!(different.len(), spellings.len());
        assert!(ids(&json!("[1 2 ... 9]")).is_err() && ids(&json!("[1")).is_err());
    }
}
