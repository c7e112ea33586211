//! Runs the operators of a page, of its forms and of its annotations.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use hayro_syntax::content::TypedIter;
use hayro_syntax::content::ops::TypedInstruction as Op;
use hayro_syntax::object::{Array, Dict, Name, Number, Object, ObjectIdentifier, Stream};
use hayro_syntax::page::{Page, Resources};
use kurbo::{Affine, Point, Rect, Vec2};

use super::encoding::name;
use super::font::{Font, as_typed};
use super::line::Glyph;
use super::objects::{self, MAX_DEPTH};
use super::rules::Pen;
use super::{direction, fields};

/// The flags `Hidden` and `NoView` of an annotation.
const INVISIBLE: u32 = 1 << 1 | 1 << 5;
const FIELD_FONT_SIZE: f64 = 10.;

/// The part of the graphics state that places text.
#[derive(Clone, Default)]
struct State<'a> {
    transform: Affine,
    line: Affine,
    cursor: Affine,
    font: Option<Rc<Font<'a>>>,
    size: f64,
    stretch: f64,
    letter_spacing: f64,
    word_spacing: f64,
    leading: f64,
    rise: f64,
}

impl State<'_> {
    fn new(transform: Affine) -> Self {
        Self { transform, stretch: 1., ..Self::default() }
    }

    fn start_line(&mut self, line: Affine) {
        self.line = line;
        self.cursor = line;
    }

    fn move_line(&mut self, x: f64, y: f64) {
        self.start_line(self.line.pre_translate(Vec2::new(x, y)));
    }

    fn advance(&mut self, distance: f64) {
        let is_vertical = self.font.as_ref().is_some_and(|font| font.is_vertical);
        let step = if is_vertical { (0., distance) } else { (distance * self.stretch, 0.) };
        self.cursor = self.cursor.pre_translate(step.into());
    }
}

/// Its methods return `None` if text would be lost because the file is damaged.
#[derive(Default)]
pub struct Interpreter<'a> {
    /// The key is a font's dictionary, because a name like `F1` means another font in each form.
    fonts: HashMap<&'a [u8], Option<Rc<Font<'a>>>>,
    hidden_layers: HashSet<ObjectIdentifier>,
    /// Whether the fields have been filled in without being drawn again.
    has_stale_fields: bool,
    open_forms: Vec<ObjectIdentifier>,
    paper: Rect,
    glyphs: Vec<Glyph>,
    mirrored_glyphs: usize,
    pen: Pen,
}

impl<'a> Interpreter<'a> {
    pub fn new(catalog: &Dict<'a>) -> Self {
        let hidden = || catalog.get::<Dict<'_>>("OCProperties")?.get::<Dict<'_>>("D")?.get::<Array<'_>>("OFF");
        let form: Dict<'_> = catalog.get("AcroForm").unwrap_or_default();
        Self {
            hidden_layers: hidden().iter().flat_map(Array::iter::<Dict<'_>>).filter_map(|each| each.obj_id()).collect(),
            has_stale_fields: form.get("NeedAppearances") == Some(true),
            ..Self::default()
        }
    }

    /// Returns the glyphs and the straight lines of a page.
    pub fn draw(&mut self, page: &Page<'a>) -> Option<(Vec<Glyph>, Vec<Rect>)> {
        self.pen = Pen::default();
        self.mirrored_glyphs = 0;
        let transform = Affine::new(page.initial_transform(true).as_coeffs());
        let paper = page.media_box();
        self.paper = transform.transform_rect_bbox(Rect::new(paper.x0, paper.y0, paper.x1, paper.y1));
        self.run(&objects::contents(page)?, &[page.resources()], State::new(transform))?;
        let mut strokes = std::mem::take(&mut self.pen.strokes);
        let printed = self.glyphs.len();
        for annotation in page.raw().get::<Array<'_>>("Annots").iter().flat_map(Array::filter_iter::<Dict<'_>>) {
            if annotation.get("F").unwrap_or(0_u32) & INVISIBLE == 0
                && let Some(area) = rectangle(&annotation, "Rect")
                && ((self.has_stale_fields && fields::text(&annotation).is_some())
                    || fields::is_list_box(&annotation)
                    || self.draw_appearance(&annotation, area, page, transform).is_none())
                && let Some(value) = fields::text(&annotation)
            {
                let area = transform.transform_rect_bbox(area);
                let base = match fields::is_centred(&annotation) {
                    true => area.center().y + 0.35 * FIELD_FONT_SIZE,
                    false => area.y0 + 1.2 * FIELD_FONT_SIZE,
                };
                let start = Point::new(area.x0, area.y1.min(base));
                let glyph = Glyph::new(as_typed(&value), start, Vec2::new(1., 0.), area.width(), FIELD_FONT_SIZE);
                self.glyphs.push(glyph);
            }
        }
        self.glyphs[printed..].iter_mut().for_each(|glyph| glyph.is_filled_in = true);
        if 2 * self.mirrored_glyphs > self.glyphs.len() {
            direction::undo_mirroring(&mut self.glyphs, &mut strokes);
        }
        Some((std::mem::take(&mut self.glyphs), strokes))
    }

    /// Returns `None` if that yields no text.
    fn draw_appearance(&mut self, annotation: &Dict<'a>, area: Rect, page: &Page<'a>, transform: Affine) -> Option<()> {
        let form = match annotation.get::<Dict<'_>>("AP")?.get("N")? {
            Object::Dict(states) => states.get(annotation.get::<Name<'_>>("AS")?)?,
            other => other.into_stream()?,
        };
        let drawn = matrix_of(&form).transform_rect_bbox(rectangle(form.dict(), "BBox")?);
        let fit = Affine::translate(-drawn.origin().to_vec2())
            .then_scale_non_uniform(area.width() / drawn.width(), area.height() / drawn.height())
            .then_translate(area.origin().to_vec2());
        let before = self.glyphs.len();
        self.draw_form(&form, &[page.resources()], State::new(transform * fit))?;
        (self.glyphs.len() > before).then_some(())
    }

    fn draw_form(&mut self, form: &Stream<'a>, outer: &[&Resources<'a>], mut state: State<'a>) -> Option<()> {
        let is_hidden = form.dict().get("OC").is_some_and(|layer| self.is_hidden(&layer));
        if is_hidden || self.open_forms.contains(&form.obj_id()) {
            return Some(());
        }
        let content = objects::unpack(form).filter(|_| self.open_forms.len() < MAX_DEPTH)?;
        let own = Resources::new(form.dict().get("Resources").unwrap_or_default());
        state.transform *= matrix_of(form);
        self.open_forms.push(form.obj_id());
        let result = self.run(&content, &[&[&own], outer].concat(), state);
        self.open_forms.pop();
        result
    }

    /// The innermost resources come first.
    fn run(&mut self, content: &[u8], resources: &[&Resources<'a>], mut state: State<'a>) -> Option<()> {
        let affine = |numbers: [Number; 6]| Affine::new(numbers.map(|number| number.as_f64()));
        let mut saved = Vec::new();
        let mut marks = Vec::new();
        let mut fonts = HashMap::new();
        let mut ops = TypedIter::new(content);
        while let Some(op) = ops.next() {
            match op {
                Op::SaveState(_) => saved.push(state.clone()),
                Op::RestoreState(_) => state = saved.pop().unwrap_or(state),
                Op::Transform(op) => state.transform *= affine([op.0, op.1, op.2, op.3, op.4, op.5]),
                Op::BeginText(_) => state.start_line(Affine::IDENTITY),
                Op::SetTextMatrix(op) => state.start_line(affine([op.0, op.1, op.2, op.3, op.4, op.5])),
                Op::CharacterSpacing(op) => state.letter_spacing = op.0.as_f64(),
                Op::WordSpacing(op) => state.word_spacing = op.0.as_f64(),
                Op::HorizontalScaling(op) => state.stretch = op.0.as_f64() / 100.,
                Op::TextLeading(op) => state.leading = op.0.as_f64(),
                Op::TextRise(op) => state.rise = op.0.as_f64(),
                Op::NextLine(op) => state.move_line(op.0.as_f64(), op.1.as_f64()),
                Op::NextLineUsingLeading(_) => state.move_line(0., -state.leading),
                Op::NextLineAndSetLeading(op) => {
                    state.leading = -op.1.as_f64();
                    state.move_line(op.0.as_f64(), op.1.as_f64());
                }
                Op::TextFont(op) => {
                    let load = || self.font(&resources.iter().find_map(|each| each.get_font(op.0))?);
                    state.font = fonts.entry(op.0.clone()).or_insert_with(load).clone();
                    state.size = op.1.as_f64();
                }
                Op::ShowText(op) => self.show(op.0.as_bytes(), &mut state)?,
                Op::NextLineAndShowText(op) => {
                    state.move_line(0., -state.leading);
                    self.show(op.0.as_bytes(), &mut state)?;
                }
                Op::ShowTextWithParameters(op) => {
                    state.word_spacing = op.0.as_f64();
                    state.letter_spacing = op.1.as_f64();
                    state.move_line(0., -state.leading);
                    self.show(op.2.as_bytes(), &mut state)?;
                }
                Op::ShowTexts(op) => {
                    for part in op.0.iter() {
                        match part {
                            Object::String(text) => self.show(text.as_bytes(), &mut state)?,
                            Object::Number(kern) => state.advance(-kern.as_f64() / 1000. * state.size),
                            _ => {}
                        }
                    }
                }
                Op::XObject(op) => match resources.iter().find_map(|each| each.get_x_object(op.0)) {
                    Some(form) if name(form.dict(), "Subtype") == "Form" => {
                        self.draw_form(&form, resources, state.clone())?
                    }
                    None if resources.iter().any(|each| each.x_objects.contains_key(op.0)) => return None,
                    _ => {}
                },
                Op::BeginMarkedContent(_) => marks.push(None),
                Op::BeginMarkedContentWithProperties(op) => {
                    let replacement = match op.1 {
                        Object::Dict(properties) => self.replacement(properties),
                        Object::Name(key) => resources
                            .iter()
                            .find_map(|each| each.properties.get(key))
                            .and_then(|found| self.replacement(&found)),
                        _ => None,
                    };
                    marks.push(replacement.map(|text| (self.glyphs.len(), text)));
                }
                Op::EndMarkedContent(_) => {
                    if let Some((first, text)) = marks.pop().flatten() {
                        let whole = self.glyphs.drain(first..).reduce(Glyph::extended);
                        self.glyphs.extend(whole.filter(|_| !text.is_empty()).map(|whole| Glyph { text, ..whole }));
                    }
                }
                other => self.pen.run(&other, state.transform),
            }
        }
        Some(())
    }

    fn font(&mut self, dict: &Dict<'a>) -> Option<Rc<Font<'a>>> {
        self.fonts.entry(dict.data()).or_insert_with(|| Font::new(dict).map(Rc::new)).clone()
    }

    fn is_hidden(&self, layer: &Dict<'_>) -> bool {
        layer.obj_id().is_some_and(|id| self.hidden_layers.contains(&id))
    }

    /// Returns the text that stands for the glyphs of marked content.
    fn replacement(&self, properties: &Dict<'_>) -> Option<Rc<str>> {
        if self.is_hidden(properties) {
            return Some("".into());
        }
        // InDesign replaces the dots of a leader by U+FFFD.
        objects::text(properties.get("ActualText")?)
            .filter(|text| !text.contains(char::REPLACEMENT_CHARACTER))
            .map(|text| as_typed(&text))
    }

    fn show(&mut self, mut bytes: &[u8], state: &mut State<'a>) -> Option<()> {
        let Some(font) = state.font.clone() else { return bytes.trim_ascii().is_empty().then_some(()) };
        let [a, b, c, d, ..] = (state.transform * state.cursor).as_coeffs();
        let up = Vec2::new(c, d) * state.size;
        let forward = if font.is_vertical { -up } else { Vec2::new(a, b) * state.size * state.stretch };
        let size = up.length() * font.height;
        let is_mirrored = !font.is_type3 && (a * d - b * c) * state.stretch > 0.;
        while !bytes.is_empty() {
            let (letter, length) = font.read(bytes);
            let width = if font.is_vertical { 1. } else { letter.width };
            let start = state.transform * (state.cursor * Point::new(0., state.rise));
            let baseline = Rect::from_points(start, start + forward * width);
            let is_on_paper = self.paper.overlaps(baseline) || self.paper.is_zero_area();
            if is_on_paper && size.is_normal() && forward.length().is_normal() {
                self.glyphs.push(Glyph::new(letter.text, start, forward, width, size));
                self.mirrored_glyphs += usize::from(is_mirrored);
            }
            let spacing = state.letter_spacing + if bytes[..length] == *b" " { state.word_spacing } else { 0. };
            state.advance(spacing + state.size * if font.is_vertical { -width } else { width });
            bytes = &bytes[length..];
        }
        Some(())
    }
}

fn rectangle(dict: &Dict<'_>, key: &str) -> Option<Rect> {
    dict.get::<[f64; 4]>(key).map(|[x0, y0, x1, y1]| Rect::new(x0, y0, x1, y1).abs())
}

fn matrix_of(form: &Stream<'_>) -> Affine {
    form.dict().get("Matrix").map(Affine::new).unwrap_or_default()
}
