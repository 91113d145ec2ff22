//! Protobuf messages as trees, built by reflection, so that a new field is tested without a change here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use bytes::Bytes;
use coffer_proto::v1 as pb;
use prost::Message as _;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet};

static FILE: LazyLock<FileDescriptorProto> = LazyLock::new(|| {
    let files = FileDescriptorSet::decode(coffer_proto::DESCRIPTORS).unwrap().file;
    files.into_iter().find(|file| file.name() == "coffer/v1/directory.proto").unwrap()
});

fn descriptor(name: &str) -> &'static DescriptorProto {
    static TYPES: LazyLock<BTreeMap<&str, &DescriptorProto>> =
        LazyLock::new(|| FILE.message_type.iter().map(|it| (it.name(), it)).collect());
    TYPES[name.strip_prefix(".coffer.v1.").unwrap_or(name)]
}

/// Every `Message.field` that a response of the service can contain.
pub(crate) fn response_fields() -> BTreeSet<String> {
    // `tests::signed` alters the envelope of signed answers.
    let methods = FILE.service[0].method.iter().filter(|it| it.name() != "Ask");
    let mut pending: Vec<_> = methods.map(|it| it.output_type()).collect();
    let mut fields = BTreeSet::new();
    while let Some(message) = pending.pop().map(descriptor) {
        for field in &message.field {
            if fields.insert(format!("{}.{}", message.name(), field.name())) {
                pending.extend(field.type_name.as_deref());
            }
        }
    }
    fields
}

#[derive(Clone, PartialEq)]
pub(crate) enum Value {
    Number(u64),
    Bytes(Bytes),
    Message(Message),
}

#[derive(Clone, PartialEq)]
pub(crate) struct Message {
    pub(crate) name: &'static str,
    /// The values of each field, in the descriptor's order.
    fields: Vec<Vec<Value>>,
}

/// The position of one value in a message, which may be absent.
#[derive(Clone)]
pub(crate) struct Site {
    /// Field and element index at each level.
    steps: Vec<(usize, usize)>,
    /// `Message.field` at each level, joined by slashes.
    pub(crate) path: String,
    pub(crate) field: &'static FieldDescriptorProto,
}

impl Site {
    /// The last `Message.field` of the path.
    pub(crate) fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap()
    }

    /// The site's type. Values can be swapped between sites of the same type.
    pub(crate) fn kind(&self) -> &str {
        self.field.type_name.as_deref().unwrap_or_else(|| self.name())
    }
}

impl Message {
    pub(crate) fn of<T: prost::Message>(typed: &T) -> Self {
        Self::decode(name_of::<T>(), typed.encode_to_vec().into())
    }

    pub(crate) fn typed<T: prost::Message + Default>(&self) -> T {
        T::decode(self.encode()).unwrap()
    }

    fn decode(name: &str, mut bytes: Bytes) -> Self {
        let message = descriptor(name);
        let mut fields = vec![Vec::new(); message.field.len()];
        while !bytes.is_empty() {
            let (tag, wire_type) = decode_key(&mut bytes).unwrap();
            let field_index =
                message.field.iter().position(|it| it.number() == tag.cast_signed()).unwrap();
            let number = decode_varint(&mut bytes).unwrap();
            let mut body = || bytes.split_to(number.try_into().unwrap());
            fields[field_index].push(match (wire_type, &message.field[field_index].type_name) {
                (WireType::Varint, _) => Value::Number(number),
                (WireType::LengthDelimited, None) => Value::Bytes(body()),
                (WireType::LengthDelimited, Some(name)) => {
                    Value::Message(Self::decode(name, body()))
                }
                _ => panic!("unsupported wire type {wire_type:?}"),
            });
        }
        Self { name: message.name(), fields }
    }

    fn encode(&self) -> Bytes {
        let mut bytes = Vec::new();
        for (field, values) in descriptor(self.name).field.iter().zip(&self.fields) {
            let tag = field.number().cast_unsigned();
            for value in values {
                match value {
                    Value::Number(number) => {
                        encode_key(tag, WireType::Varint, &mut bytes);
                        encode_varint(*number, &mut bytes);
                    }
                    Value::Bytes(body) => prost::encoding::bytes::encode(tag, body, &mut bytes),
                    Value::Message(it) => {
                        prost::encoding::bytes::encode(tag, &it.encode(), &mut bytes)
                    }
                }
            }
        }
        bytes.into()
    }

    /// Every value and every absent field, except the unused branches of a `oneof`.
    pub(crate) fn sites(&self) -> Vec<Site> {
        let mut sites = Vec::new();
        self.collect_sites("", &[], &mut sites);
        sites
    }

    fn collect_sites(&self, path: &str, steps: &[(usize, usize)], sites: &mut Vec<Site>) {
        for (field_index, field) in descriptor(self.name).field.iter().enumerate() {
            let is_branch = field.oneof_index.is_some() && !field.proto3_optional();
            for index in 0..self.fields[field_index].len().max(usize::from(!is_branch)) {
                let path = format!("{path}/{}.{}", self.name, field.name());
                let steps = [steps, &[(field_index, index)]].concat();
                if let Some(Value::Message(inner)) = self.fields[field_index].get(index) {
                    inner.collect_sites(&path, &steps, sites);
                }
                sites.push(Site { steps, path, field });
            }
        }
    }

    pub(crate) fn get(&self, site: &Site) -> Option<&Value> {
        let ((field_index, index), rest) = site.steps.split_first()?;
        rest.iter().try_fold(
            self.fields[*field_index].get(*index)?,
            |value, (field_index, index)| match value {
                Value::Message(inner) => inner.fields[*field_index].get(*index),
                _ => None,
            },
        )
    }

    /// Replaces the value at a site with any number of values. Returns whether the site exists.
    pub(crate) fn set(&mut self, site: &Site, new: Vec<Value>) -> bool {
        let (&(field_index, index), outer) = site.steps.split_last().unwrap();
        let mut message = self;
        for (field_index, index) in outer {
            let Some(Value::Message(inner)) = message.fields[*field_index].get_mut(*index) else {
                return false;
            };
            message = inner;
        }
        let count = message.fields[field_index].len();
        message.fields[field_index].splice(index.min(count)..(index + 1).min(count), new);
        true
    }

    /// Edits every message of type `T` in this one, including itself.
    pub(crate) fn edit<T: prost::Message + Default>(&mut self, edit: &mut dyn FnMut(&mut T)) {
        for value in self.fields.iter_mut().flatten() {
            if let Value::Message(inner) = value {
                inner.edit(edit);
            }
        }
        if self.name == name_of::<T>() {
            let mut typed = self.typed();
            edit(&mut typed);
            *self = Self::of(&typed);
        }
    }

    pub(crate) fn proofs(&self) -> pb::Proofs {
        let proofs = self.fields.iter().flatten().find_map(|value| match value {
            Value::Message(inner) if inner.name == "Proofs" => Some(inner.typed()),
            _ => None,
        });
        proofs.unwrap_or_default()
    }

    /// Copies the proofs that `value` refers to into this response, and renumbers the references.
    pub(crate) fn adopt(&mut self, value: &mut Message, from: &pb::Proofs) {
        self.edit(&mut |proofs: &mut pb::Proofs| {
            value.edit(&mut |leaf: &mut pb::ProvenLeaf| {
                let op = from.ops[leaf.op as usize].clone();
                let header = proofs.headers.len().try_into().unwrap();
                leaf.op = proofs.ops.len().try_into().unwrap();
                proofs.headers.push(from.headers[op.header as usize].clone());
                proofs.ops.push(pb::SignedOp { header, ..op });
            });
        });
    }
}

pub(crate) fn name_of<T>() -> &'static str {
    std::any::type_name::<T>().rsplit(':').next().unwrap()
}
