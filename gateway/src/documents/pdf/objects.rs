//! Reads objects more strictly than `hayro`, which is written for viewers and silently skips what is damaged.

use std::collections::HashSet;
use std::io::{ErrorKind, Read as _};

use flate2::bufread::ZlibDecoder;
use hayro_syntax::object::{Array, Dict, Object, Stream};
use hayro_syntax::page::Page;
use hayro_syntax::{Filter, Pdf};

/// Limits the nesting of fields and forms, each of which can refer to itself.
pub const MAX_DEPTH: usize = 64;
/// The codes from 0x80 on in which PDFDocEncoding differs from Latin-1.
const DOC_ENCODING: &str = "•†‡…—–ƒ⁄‹›−‰„“”‘’‚™ﬁﬂŁŒŠŸŽıłœšž\u{fffd}€";

/// Returns `None` if pages are missing, as they are after an interrupted download.
pub fn intact_catalog(pdf: &Pdf) -> Option<Dict<'_>> {
    let catalog: Dict<'_> = pdf.xref().get(pdf.xref().root_id())?;
    let mut nodes: Vec<Dict<'_>> = vec![catalog.get("Pages")?];
    let mut seen = HashSet::new();
    while let Some(node) = nodes.pop() {
        let kids = node.get::<Array<'_>>("Kids").filter(|_| seen.insert(node.data()));
        for kid in kids.iter().flat_map(Array::raw_iter).filter_map(|kid| kid.as_obj_ref()) {
            nodes.push(pdf.xref().get(kid.into())?);
        }
    }
    Some(catalog)
}

pub fn contents(page: &Page<'_>) -> Option<Vec<u8>> {
    match page.raw().get("Contents") {
        Some(Object::Stream(stream)) => unpack(&stream),
        Some(Object::Array(streams)) => {
            let parts: Vec<_> = streams.iter().map_while(|stream| unpack(&stream)).collect();
            (parts.len() == streams.raw_iter().count()).then(|| parts.join(&b'\n'))
        }
        _ => page.raw().get_ref("Contents").is_none().then(Vec::new),
    }
}

pub fn unpack(stream: &Stream<'_>) -> Option<Vec<u8>> {
    if !matches!(stream.filters()[..], [Filter::FlateDecode]) || stream.dict().contains_key("DecodeParms") {
        return stream.decoded_data().ok().map(Into::into);
    }
    let mut bytes = Vec::new();
    match ZlibDecoder::new(&*stream.raw_data()).read_to_end(&mut bytes) {
        Ok(_) => Some(bytes),
        // Some programs omit the checksum.
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => stream.decoded_data().ok().map(Into::into),
        Err(_) => None,
    }
}

/// Looks an entry up in a field and its ancestors.
pub fn inherited<'a>(field: &Dict<'a>, key: &str) -> Option<Object<'a>> {
    let ancestors = std::iter::successors(Some(field.clone()), |field| field.get("Parent"));
    ancestors.take(MAX_DEPTH).find_map(|field| field.get(key))
}

/// Decodes a string that belongs to no font.
pub fn text(object: Object<'_>) -> Option<String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&bytes.as_chunks().0.iter().copied().map(unit).collect::<Vec<_>>())
    };
    let letter = |byte: &u8| {
        byte.checked_sub(0x80).and_then(|index| DOC_ENCODING.chars().nth(index.into())).unwrap_or(char::from(*byte))
    };
    Some(match object.into_string()?.as_bytes() {
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] => String::from_utf8_lossy(rest).into_owned(),
        bytes => bytes.iter().map(letter).collect(),
    })
}
