//! The encodings of simple fonts, in which each byte selects a glyph by its name.

use std::collections::HashMap;

use hayro_syntax::object::{Array, Dict, Name, Object, Stream};
use pdf_encoding::{ForwardMap, MACEXPERT, MACROMAN, STANDARD, SYMBOL, WINANSI, ZDINGBAT, glyphname_to_unicode};

/// The flag of a font that contains only Latin text.
const NONSYMBOLIC: u32 = 1 << 5;
/// TeX appends these to the names of its large brackets and operators.
const TEX_SIZES: [&str; 7] = ["big", "Big", "bigg", "Bigg", "text", "display", "wide"];
/// TeX's names that Adobe's glyph list lacks.
const TEX_NAMES: [(&str, &str); 12] = [
    ("angbracketleft", "⟨"),
    ("angbracketright", "⟩"),
    ("bardbl", "‖"),
    ("epsilon1", "ϵ"),
    ("greatermuch", "≫"),
    ("lessmuch", "≪"),
    ("lscript", "ℓ"),
    ("negationslash", "\u{338}"),
    ("prime", "′"),
    ("rho1", "ϱ"),
    ("square", "□"),
    ("visiblespace", "␣"),
];

pub struct Encoding {
    base: &'static ForwardMap,
    names: HashMap<u8, String>,
    /// Old Chinese programs write GBK in a system font that claims a Western encoding.
    is_ascii_only: bool,
}

impl Encoding {
    pub fn of(font: &Dict<'_>) -> Self {
        let changes: Dict<'_> = font.get("Encoding").unwrap_or_default();
        let named: Option<Name<'_>> = font.get("Encoding").or_else(|| changes.get("BaseEncoding"));
        let flags: u32 = font.get::<Dict<'_>>("FontDescriptor").and_then(|dict| dict.get("Flags")).unwrap_or(0);
        let base = match (name(font, "BaseFont").as_str(), named.as_ref().map(Name::as_str)) {
            (family, _) if family.contains("ZapfDingbats") => &ZDINGBAT,
            ("Symbol", _) => &SYMBOL,
            (_, Some("WinAnsiEncoding")) => &WINANSI,
            (_, Some("MacRomanEncoding")) => &MACROMAN,
            (_, Some("MacExpertEncoding")) => &MACEXPERT,
            (_, None) if name(font, "Subtype") == "TrueType" && flags & NONSYMBOLIC == 0 => &WINANSI,
            _ => &STANDARD,
        };
        let mut names = if named.is_none() { built_in(font).unwrap_or_default() } else { HashMap::new() };
        let mut code = 0;
        for entry in changes.get::<Array<'_>>("Differences").iter().flat_map(Array::iter) {
            match entry {
                Object::Number(number) => code = number.as_i64(),
                Object::Name(name) => {
                    names.extend(u8::try_from(code).map(|code| (code, name.as_str().to_owned())));
                    code = code.saturating_add(1);
                }
                _ => {}
            }
        }
        let is_embedded = font
            .get::<Dict<'_>>("FontDescriptor")
            .is_some_and(|dict| dict.keys().any(|key| key.starts_with(b"FontFile")));
        let is_ascii_only = !is_embedded && font.get::<Name<'_>>("BaseFont").is_some_and(|name| !name.is_ascii());
        Self { base, names, is_ascii_only }
    }

    pub fn text(&self, code: u8) -> Option<String> {
        match self.names.get(&code).filter(|name| *name != ".notdef" && !std::ptr::eq(self.base, &ZDINGBAT)) {
            Some(name) => {
                let parts: Option<String> = name.split('.').next()?.split('_').map(text_of_name).collect();
                parts.or_else(|| numbered(name, code))
            }
            None if code == 0 => Some(String::new()),
            None if self.is_ascii_only && !code.is_ascii() => None,
            None if code < b' ' => code.is_ascii_whitespace().then(|| " ".to_owned()),
            // WinAnsiEncoding shows a bullet for its unused codes.
            None if code == 0x7f && std::ptr::eq(self.base, &WINANSI) => Some("•".to_owned()),
            None => self.base.get(code).map(String::from),
        }
    }
}

/// Returns an empty name for a missing entry.
pub fn name(dict: &Dict<'_>, key: &str) -> String {
    dict.get::<Name<'_>>(key).map(|name| name.as_str().to_owned()).unwrap_or_default()
}

/// Reads the encoding of an embedded CFF or Type 1 font.
fn built_in(font: &Dict<'_>) -> Option<HashMap<u8, String>> {
    let descriptor: Dict<'_> = font.get("FontDescriptor")?;
    if let Some(stream) = descriptor.get::<Stream<'_>>("FontFile3") {
        let program = stream.decoded_data().ok()?;
        let table = cff_parser::Table::parse(&program)?;
        let entry = |code| Some((code, table.glyph_name(table.glyph_index(code)?)?.to_owned()));
        return Some((0..=u8::MAX).filter_map(entry).collect());
    }
    let program = descriptor.get::<Stream<'_>>("FontFile")?.decoded_data().ok()?;
    let header = String::from_utf8_lossy(&program[..program.windows(5).position(|word| word == b"eexec")?]);
    // Each entry looks like `dup 65 /A put`.
    let entry = |entry: &str| {
        let (code, rest) = entry.split_once('/')?;
        let (radix, digits) = code.trim().strip_prefix("8#").map_or((10, code.trim()), |digits| (8, digits));
        Some((u8::from_str_radix(digits, radix).ok()?, rest.split_whitespace().next()?.to_owned()))
    };
    Some(header.split_once("/Encoding")?.1.split("dup").filter_map(entry).collect())
}

fn text_of_name(name: &str) -> Option<String> {
    let listed = |name: &str| {
        glyphname_to_unicode(name).or_else(|| TEX_NAMES.iter().find(|entry| entry.0 == name).map(|entry| entry.1))
    };
    // The glyph list gives private characters to small capitals and old-style digits, and lacks names like `dollarsign`.
    let mut variants = TEX_SIZES.iter().chain(&["small", "oldstyle", "sign"]);
    if let Some(text) = variants.find_map(|suffix| listed(name.strip_suffix(suffix)?)).or_else(|| listed(name)) {
        return Some(if name.ends_with("small") { text.to_lowercase() } else { text.to_owned() });
    }
    let letter = |digits: &str| char::from_u32(u32::from_str_radix(digits, 16).ok()?);
    match name.strip_prefix("uni") {
        Some(digits) => (0..digits.len()).step_by(4).map(|start| letter(digits.get(start..start + 4)?)).collect(),
        None => letter(name.strip_prefix('u').filter(|digits| digits.len() >= 4)?).map(String::from),
    }
}

/// Bitmap fonts name a glyph after its code, as in `a65` or `G41`. Any other number is only a position in the font.
fn numbered(name: &str, code: u8) -> Option<String> {
    let is_decimal = name.trim_start_matches(char::is_alphabetic).parse() == Ok(code);
    if !is_decimal && name.get(1..).and_then(|digits| u8::from_str_radix(digits, 16).ok()) != Some(code) {
        return None;
    }
    // pdfTeX writes the prefix `a`, for fonts in the encodings OT1 and T1.
    let text = match (name.starts_with('a'), code) {
        (true, 11..=15 | 27..=31) => ["ff", "fi", "fl", "ffi", "ffl"][usize::from(code % 16 - 11)],
        (true, 16..=22) => ["“", "”", "„", "«", "»", "–", "—"][usize::from(code - 16)],
        (true, 0xff) => "ß",
        (true, 0x80..=0xbf) | (_, ..b' ') => return None,
        _ => return WINANSI.get(code).map(String::from),
    };
    Some(text.to_owned())
}
