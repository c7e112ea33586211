//! [`DecodedSize`]: predicts the memory of a request from its encoding, before it is decoded.
//!
//! The length alone says little: a block's data is not even copied, while two bytes can decode to a struct of 200. So this walks over the
//! fields with the descriptors of the `.proto` files, piece by piece as the bytes arrive, and without decoding them.

use std::collections::HashMap;
use std::sync::LazyLock;

use kvkeep_proto::v1;
use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};

/// A call holds its request at most in this many forms at once. A save has its token ids as a list, in pieces, and as blocks.
const FORMS: u64 = 3;
/// Fields of the type `bytes` from which nothing is derived.
const UNCOPIED_FIELDS: [&str; 2] = ["data", "padding"];
/// More than any budget, and little enough for sums. A malformed message can claim any length.
const MAX_PREDICTED_BYTES: u64 = 1 << 48;
/// The longest number has ten bytes of seven bits.
const MAX_NUMBER_BITS: u32 = 70;

static SCHEMA: LazyLock<RequestSchema> = LazyLock::new(RequestSchema::read);

/// A message of the `.proto` files.
#[derive(Clone, Copy, Debug)]
pub struct MessageType(usize);

impl MessageType {
    /// The request of a gRPC method. `None`: the method is not one of KVKeep's.
    pub fn of_method(path: &str) -> Option<Self> {
        SCHEMA.types.get(path).copied()
    }

    pub fn envelope() -> Option<Self> {
        SCHEMA.types.get(".kvkeep.v1.Envelope").copied()
    }
}

/// What one occurrence of a field allocates.
#[derive(Clone, Copy, Default)]
struct FieldCost {
    /// The size of an element, if the field is a list.
    element_bytes: u64,
    content: FieldContent,
}

/// What the bytes after a field's length become.
#[derive(Clone, Copy, Default)]
enum FieldContent {
    #[default]
    Nothing,
    Copy,
    /// A list of numbers of variable length.
    Numbers,
    Message(MessageType),
}

struct RequestSchema {
    /// By the full names of messages, and by the paths of the methods that take them.
    types: HashMap<String, MessageType>,
    /// The fields of each type, by their numbers.
    fields: Vec<Vec<FieldCost>>,
    /// The most that one byte can decode to.
    worst_growth: u64,
}

impl RequestSchema {
    fn read() -> Self {
        let files = FileDescriptorSet::decode(v1::FILE_DESCRIPTOR_SET).expect("the build has encoded them").file;
        let mut messages = Vec::new();
        for file in &files {
            list_messages(&format!(".{}", file.package()), &file.message_type, &mut messages);
        }
        let mut types: HashMap<_, _> =
            messages.iter().enumerate().map(|(index, (name, _))| (name.clone(), MessageType(index))).collect();
        for file in &files {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    types.insert(path, types[method.input_type()]);
                }
            }
        }
        let described = DescribedTypes { types: &types, messages: &messages };
        let fields: Vec<_> = messages.iter().map(|(_, message)| described.costs(message)).collect();
        let worst_growth = fields.iter().flatten().map(|field| field.element_bytes / 2).max().unwrap_or(0);
        Self { types, fields, worst_growth }
    }
}

fn list_messages<'a>(scope: &str, messages: &'a [DescriptorProto], all: &mut Vec<(String, &'a DescriptorProto)>) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        list_messages(&name, &message.nested_type, all);
        all.push((name, message));
    }
}

struct DescribedTypes<'a> {
    types: &'a HashMap<String, MessageType>,
    messages: &'a [(String, &'a DescriptorProto)],
}

impl DescribedTypes<'_> {
    fn costs(&self, message: &DescriptorProto) -> Vec<FieldCost> {
        let last = message.field.iter().map(FieldDescriptorProto::number).max().unwrap_or(0);
        let mut costs = vec![FieldCost::default(); last as usize + 1];
        for field in &message.field {
            let is_list = field.label() == Label::Repeated;
            let content = match field.r#type() {
                Type::Message => FieldContent::Message(self.types[field.type_name()]),
                Type::Bytes if is_list || UNCOPIED_FIELDS.contains(&field.name()) => FieldContent::Nothing,
                Type::Bytes | Type::String | Type::Float | Type::Double => FieldContent::Copy,
                Type::Fixed32 | Type::Fixed64 | Type::Sfixed32 | Type::Sfixed64 => FieldContent::Copy,
                _ => FieldContent::Numbers,
            };
            let element_bytes = if is_list { self.value_bytes(field) } else { 0 };
            costs[field.number() as usize] = FieldCost { element_bytes, content };
        }
        costs
    }

    /// The size of one value in Rust, or a little more.
    fn value_bytes(&self, field: &FieldDescriptorProto) -> u64 {
        match field.r#type() {
            Type::Message => {
                let (_, message) = self.messages[self.types[field.type_name()].0];
                let inline = |field: &FieldDescriptorProto| match field.label() {
                    Label::Repeated => size_of::<HashMap<u32, u32>>() as u64,
                    _ => self.value_bytes(field).next_multiple_of(8),
                };
                message.field.iter().map(inline).sum()
            }
            Type::Bytes | Type::String => size_of::<bytes::Bytes>() as u64,
            Type::Uint32 | Type::Int32 | Type::Enum | Type::Bool => 4,
            _ => 8,
        }
    }
}

/// What the next bytes of a message are.
#[derive(Clone, Copy)]
enum NextBytes {
    Tag,
    Number,
    Length(FieldCost),
    /// `number_bytes`: the size of each number that ends in them.
    Content {
        left: u64,
        number_bytes: u64,
    },
    /// The decoder may understand more than this walk does, so these count as the worst case.
    Unknown,
}

/// The walk over one message.
pub struct DecodedSize {
    outermost: MessageType,
    /// The messages within it that have begun, and their ends.
    open: Vec<(MessageType, u64)>,
    position: u64,
    next: NextBytes,
    /// The number that is being read, and how many of its bits have arrived.
    number: u64,
    number_bits: u32,
    bytes: u64,
}

impl DecodedSize {
    pub fn new(outermost: MessageType) -> Self {
        Self { outermost, open: Vec::new(), position: 0, next: NextBytes::Tag, number: 0, number_bits: 0, bytes: 0 }
    }

    /// The memory that a call needs for the request, beside its encoding.
    pub fn call_bytes(&self) -> u64 {
        self.bytes.min(MAX_PREDICTED_BYTES) * FORMS
    }

    /// Continues with the next bytes of the message.
    pub fn add(&mut self, mut piece: &[u8]) {
        while let Some((&byte, rest)) = piece.split_first() {
            match self.next {
                NextBytes::Unknown => return self.count(piece.len() as u64 * SCHEMA.worst_growth),
                NextBytes::Content { left, number_bytes } => {
                    let (content, rest) = piece.split_at(left.min(piece.len() as u64) as usize);
                    if number_bytes > 0 {
                        self.count(content.iter().filter(|byte| **byte < 0x80).count() as u64 * number_bytes);
                    }
                    self.position += content.len() as u64;
                    self.next = skip(left - content.len() as u64, number_bytes);
                    piece = rest;
                }
                NextBytes::Tag | NextBytes::Number | NextBytes::Length(_) => {
                    self.add_to_number(byte);
                    piece = rest;
                }
            }
        }
    }

    fn count(&mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_add(bytes);
    }

    fn add_to_number(&mut self, byte: u8) {
        self.position += 1;
        self.number |= u64::from(byte & 0x7f) << self.number_bits;
        self.number_bits += 7;
        if byte < 0x80 {
            let number = std::mem::take(&mut self.number);
            self.number_bits = 0;
            self.next = match self.next {
                NextBytes::Tag => self.after_tag(number),
                NextBytes::Length(field) => self.after_length(field, number),
                _ => NextBytes::Tag,
            };
        } else if self.number_bits == MAX_NUMBER_BITS {
            self.next = NextBytes::Unknown;
        }
    }

    fn after_tag(&mut self, tag: u64) -> NextBytes {
        while self.open.pop_if(|(_, end)| *end < self.position).is_some() {}
        let message = self.open.last().map_or(self.outermost, |(message, _)| *message);
        let field = SCHEMA.fields[message.0].get((tag >> 3) as usize).copied().unwrap_or_default();
        self.count(field.element_bytes);
        match tag & 7 {
            0 => NextBytes::Number,
            1 => skip(8, 0),
            2 => NextBytes::Length(field),
            5 => skip(4, 0),
            _ => NextBytes::Unknown,
        }
    }

    fn after_length(&mut self, field: FieldCost, length: u64) -> NextBytes {
        match field.content {
            FieldContent::Nothing => skip(length, 0),
            FieldContent::Copy => {
                self.count(length);
                skip(length, 0)
            }
            FieldContent::Numbers => skip(length, field.element_bytes),
            FieldContent::Message(message) => {
                self.open.push((message, self.position.saturating_add(length)));
                NextBytes::Tag
            }
        }
    }
}

fn skip(left: u64, number_bytes: u64) -> NextBytes {
    if left == 0 { NextBytes::Tag } else { NextBytes::Content { left, number_bytes } }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    fn predicted(method: &str, encoded: &[u8], piece_bytes: usize) -> u64 {
        let mut size = DecodedSize::new(MessageType::of_method(&format!("/kvkeep.v1.{method}")).unwrap());
        encoded.chunks(piece_bytes).for_each(|piece| size.add(piece));
        size.bytes
    }

    #[test]
    fn empty_elements_count_with_the_size_of_their_type_even_after_a_group() {
        let queries = vec![v1::LookupQuery::default(); 1000];
        let decoded = size_of_val(&queries[..]) as u64;
        let encoded = v1::LookupRequest { ctx: None, queries }.encode_to_vec();
        assert!((decoded..2 * decoded).contains(&predicted("Blocks/Lookup", &encoded, 100)));
        let after_group = [&[15 << 3 | 3, 15 << 3 | 4][..], &encoded].concat();
        assert_eq!(v1::LookupRequest::decode(&after_group[..]).unwrap().queries.len(), 1000);
        assert!(predicted("Blocks/Lookup", &after_group, 100) >= decoded);
    }

    #[test]
    fn the_data_of_a_block_needs_no_further_memory() {
        let request = v1::PutRequest { data: Bytes::from(vec![0; 1 << 20]), ..Default::default() };
        assert_eq!(predicted("Blocks/Put", &request.encode_to_vec(), 1000), 0);
    }

    proptest! {
        #[test]
        fn token_ids_and_keys_count_exactly_however_the_message_arrives(
            token_ids in prop::collection::vec(any::<u32>().prop_map(|id| id >> (id % 32)), 1..500),
            keys in 0..50usize,
            piece_bytes in 1..300usize,
        ) {
            let expected = 4 * (token_ids.len() + 1) + keys * size_of::<Bytes>() + "id".len();
            let name = Some(v1::SessionName { handle: Some(v1::Handle::default()), session_id: "id".into() });
            let keys = vec![Bytes::from_static(&[0xff; 32]); keys];
            let request = v1::SaveSessionRequest { name, token_ids, keys, ..Default::default() };
            prop_assert_eq!(predicted("Sessions/Save", &request.encode_to_vec(), piece_bytes), expected as u64);
        }

        #[test]
        fn any_bytes_can_be_walked(encoded in prop::collection::vec(any::<u8>(), 0..200)) {
            prop_assert_eq!(predicted("Blocks/Put", &encoded, 1), predicted("Blocks/Put", &encoded, 200));
        }
    }
}
