//! Finds the text and the width of each code of a font.

use std::cell::{OnceCell, RefCell};
use std::char::REPLACEMENT_CHARACTER;
use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;

use hayro_cmap::{BfString, CMap, CMapName, CidFamily, WritingMode, load_embedded};
use hayro_syntax::object::{Array, Dict, Object};
use unicode_normalization::UnicodeNormalization as _;

use super::encoding::{Encoding, name};
use super::objects;

/// A PDF may omit the widths of the standard fonts.
const STANDARD_WIDTHS: &str = include_str!("widths.txt");
const COURIER_WIDTH: f64 = 600.;

#[derive(Clone)]
pub struct Letter {
    /// U+FFFD if the font does not tell.
    pub text: Rc<str>,
    /// In units of the font size.
    pub width: f64,
}

pub struct Font<'a> {
    /// The descendant of a composite font.
    dict: Dict<'a>,
    /// Only a composite font has one.
    to_cid: Option<CMap>,
    to_unicode: Option<CMap>,
    /// These two are loaded only if `to_unicode` leaves a code in doubt.
    encoding: OnceCell<Encoding>,
    collection: OnceCell<Option<CMap>>,
    /// Maps the first code of a range to its last code and its width.
    widths: BTreeMap<u32, (u32, f64)>,
    unit: f64,
    letters: RefCell<HashMap<u32, Letter>>,
    pub is_vertical: bool,
    /// A Type 3 font can draw its glyphs any way up.
    pub is_type3: bool,
    /// The visible size at a font size of 1.
    pub height: f64,
}

impl<'a> Font<'a> {
    pub fn new(font: &Dict<'a>) -> Option<Self> {
        let mut dict = font.clone();
        let mut to_cid = None;
        if name(font, "Subtype") == "Type0" {
            let descendants = font.get::<Array<'_>>("DescendantFonts");
            dict = descendants.map_or_else(|| font.get("DescendantFonts"), |fonts| fonts.iter().next())?;
            to_cid = Some(cmap(font.get("Encoding")?)?);
        }
        let widths = widths(&dict);
        let matrix = font.get::<[f64; 6]>("FontMatrix").filter(|_| name(font, "Subtype") == "Type3");
        let unit = matrix.map_or(0.001, |matrix| matrix[0]);
        // A Type 3 font can have any scale, but its letters are about half as wide as they are high.
        let mut used: Vec<_> = widths.values().map(|entry| entry.1).filter(|width| *width > 0.).collect();
        used.sort_by(f64::total_cmp);
        let height = matrix.and(used.get(used.len() / 2)).map(|width| 2. * width * unit.abs());
        Some(Self {
            is_vertical: to_cid.as_ref().is_some_and(|map| map.metadata().writing_mode == Some(WritingMode::Vertical)),
            is_type3: matrix.is_some(),
            height: height.filter(|height| !(0.5..2.5).contains(height)).unwrap_or(1.),
            to_unicode: font.get("ToUnicode").and_then(cmap),
            encoding: OnceCell::new(),
            collection: OnceCell::new(),
            letters: RefCell::default(),
            dict,
            to_cid,
            widths,
            unit,
        })
    }

    /// Decodes the first code of a string that is not empty, and also returns its length.
    pub fn read(&self, bytes: &[u8]) -> (Letter, usize) {
        let code_of = |length| bytes.iter().take(length).fold(0, |code, byte| code << 8 | u32::from(*byte));
        let cid_of = |length: u8| {
            let map = self.to_cid.as_ref()?;
            let spaces = map.codespace_ranges();
            if !spaces.is_empty() && spaces.iter().all(|space| space.byte_len() != length) {
                return None;
            }
            Some((map.lookup_cid_code(code_of(length.into()), length)?, usize::from(length)))
        };
        let (cid, length) = (1..=4).find_map(cid_of).unwrap_or((0, 1));
        let code = code_of(length);
        let letter = self.letters.borrow_mut().entry(code).or_insert_with(|| self.decode(code, cid)).clone();
        (letter, length.min(bytes.len()))
    }

    fn decode(&self, code: u32, cid: u32) -> Letter {
        let is_text = |text: &String| !text.contains(|letter: char| letter.is_control() && !letter.is_whitespace());
        let mapped = self.to_unicode.as_ref().and_then(|map| look_up(map, code)).filter(is_text);
        let text = mapped.map(|text| self.ligature(code, &text).unwrap_or(text)).or_else(|| match &self.to_cid {
            Some(map) => look_up(self.collection.get_or_init(|| collection(&self.dict, map)).as_ref()?, cid),
            None => self.encoding.get_or_init(|| Encoding::of(&self.dict)).text(code as u8),
        });
        let mut text = text.filter(is_text).unwrap_or_else(|| REPLACEMENT_CHARACTER.into());
        // Office programs move the codes of the font Symbol to the private use area.
        if let Ok(letter @ '\u{f020}'..='\u{f0ff}') = text.parse()
            && matches!(name(&self.dict, "BaseFont").rsplit('+').next(), Some("Symbol" | "SymbolMT"))
        {
            text = pdf_encoding::SYMBOL.get(letter as u8).unwrap_or(letter).into();
        }
        let index = if self.to_cid.is_some() { cid } else { code };
        let width = match self.widths.range(..=index).next_back() {
            Some((_, (last, width))) if index <= *last => *width,
            _ if self.to_cid.is_some() => self.dict.get("DW").unwrap_or(1000.),
            _ if self.widths.is_empty() => {
                standard_width(&name(&self.dict, "BaseFont"), &text).unwrap_or(COURIER_WIDTH)
            }
            _ => self.dict.get::<Dict<'_>>("FontDescriptor").and_then(|dict| dict.get("MissingWidth")).unwrap_or(0.),
        };
        Letter { text: as_typed(&text), width: width * self.unit }
    }

    /// Ghostscript maps a ligature to its last letter alone, but keeps the glyph's name.
    fn ligature(&self, code: u32, mapped: &str) -> Option<String> {
        if self.to_cid.is_some() || !matches!(mapped, "f" | "i" | "l" | "h" | "t") || mapped.as_bytes() == [code as u8]
        {
            return None;
        }
        let named = as_typed(&self.encoding.get_or_init(|| Encoding::of(&self.dict)).text(code as u8)?);
        named.ends_with(mapped).then(|| named.to_string())
    }
}

pub fn is_private(letter: char) -> bool {
    matches!(letter, '\u{e000}'..='\u{f8ff}' | '\u{f0000}'..)
}

/// Replaces ligatures, Arabic presentation forms and Kangxi radicals by the characters that their author typed.
pub fn as_typed(text: &str) -> Rc<str> {
    let mut typed = String::new();
    for letter in text.chars() {
        match letter {
            '\u{2f00}'..='\u{2fdf}' | '\u{fb00}'..='\u{fdff}' | '\u{fe70}'..='\u{fefc}' => typed.extend(letter.nfkc()),
            // The font Symbol has private characters for these.
            '\u{f0b7}' => typed.push('•'),
            '\u{f6d9}' | '\u{f8e9}' => typed.push('©'),
            '\u{f6da}' | '\u{f8e8}' => typed.push('®'),
            '\u{f6db}' | '\u{f8ea}' => typed.push('™'),
            // A soft hyphen is drawn only where it is visible.
            '\u{ad}' => typed.push('-'),
            _ if letter.is_whitespace() => typed.push(' '),
            _ if letter.is_control() || letter == '\u{feff}' => {}
            _ => typed.push(letter),
        }
    }
    typed.into()
}

fn cmap(object: Object<'_>) -> Option<CMap> {
    match object {
        Object::Name(name) => match CMapName::from_bytes(&name) {
            CMapName::IdentityH => Some(CMap::identity_h()),
            CMapName::IdentityV => Some(CMap::identity_v()),
            other => CMap::parse(load_embedded(other)?, load_embedded),
        },
        Object::Stream(stream) => {
            // The parser drops a mapping to no text, which the later glyphs of a cluster have.
            let bytes = String::from_utf8_lossy(&objects::unpack(&stream)?).replace("<>", "<FEFF>").into_bytes();
            // The parser gives up at a malformed header, which the mappings do not need.
            CMap::parse(&bytes, load_embedded).or_else(|| {
                let start = bytes.windows(7).position(|word| word == b"beginbf")?;
                CMap::parse(&bytes[start..], load_embedded)
            })
        }
        _ => None,
    }
}

/// Chinese, Japanese and Korean fonts need no map of their own if they number their glyphs as Adobe does.
fn collection(font: &Dict<'_>, to_cid: &CMap) -> Option<CMap> {
    let of_encoding = to_cid.metadata().character_collection.as_ref().and_then(|each| each.family.ucs2_cmap());
    let name = of_encoding.or_else(|| {
        let ordering = objects::text(font.get::<Dict<'_>>("CIDSystemInfo")?.get("Ordering")?)?;
        CidFamily::from_registry_ordering(b"Adobe", ordering.as_bytes()).ucs2_cmap()
    });
    CMap::parse(load_embedded(name?)?, load_embedded)
}

fn look_up(map: &CMap, code: u32) -> Option<String> {
    match map.lookup_bf_string(code) {
        Some(BfString::Char(letter)) => Some(letter.into()),
        Some(BfString::String(text)) => Some(text),
        None => char::from_u32(map.lookup_cid_code(code, 2)?).map(String::from),
    }
}

fn widths(font: &Dict<'_>) -> BTreeMap<u32, (u32, f64)> {
    let listed = |first: u32, list: Array<'_>| -> Vec<_> {
        (first..u32::MAX).zip(list.iter::<f64>()).map(|(code, width)| (code, (code, width))).collect()
    };
    let mut widths = BTreeMap::new();
    if let Some(list) = font.get::<Array<'_>>("W") {
        let mut entries = list.iter::<Object<'_>>();
        while let Some(Object::Number(first)) = entries.next() {
            let first = first.as_i64() as u32;
            match entries.next() {
                Some(Object::Array(list)) => widths.extend(listed(first, list)),
                Some(Object::Number(last)) => {
                    let width = entries.next().and_then(Object::into_f32).unwrap_or_default();
                    widths.insert(first, (last.as_i64() as u32, width.into()));
                }
                _ => break,
            }
        }
    } else if let Some(list) = font.get("Widths") {
        widths.extend(listed(font.get("FirstChar").unwrap_or(0), list));
    }
    widths
}

fn standard_width(font: &str, text: &str) -> Option<f64> {
    let face = match ["Times", "Bold", "Italic"].map(|word| font.contains(word)) {
        _ if font.contains("Courier") => return None,
        [true, true, true] => "Times-BoldItalic ",
        [true, true, false] => "Times-Bold ",
        [true, false, true] => "Times-Italic ",
        [true, false, false] => "Times ",
        [false, true, _] => "Helvetica-Bold ",
        [false, false, _] => "Helvetica ",
    };
    let widths = STANDARD_WIDTHS.lines().find_map(|line| line.strip_prefix(face))?;
    let position = |letter| (b' '..=u8::MAX).position(|code| pdf_encoding::WINANSI.get(code) == Some(letter));
    let width = |letter: char| {
        let index = position(letter).or_else(|| position(letter.nfd().next()?))?;
        widths.split(' ').nth(index)?.parse::<f64>().ok()
    };
    as_typed(text).chars().map(width).sum()
}
