//! Reads one document of a policy file in bounded memory.
//!
//! A [`Value`] takes up to a hundred times the size of its text. So each object has a budget, and
//! the items of a list are kept as JSON, and converted one at a time.

use std::fmt;

use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// The memory that one object may take, in bytes. It suits any that fits into Kubernetes' etcd.
const OBJECT_LIMIT: usize = 64 << 20;
/// The total size of the items of a list as JSON, in bytes. Only aliases exceed their file.
const ITEMS_LIMIT: usize = super::file::SIZE_LIMIT;
/// The memory of a value, and of a node of a map's B-tree, in bytes.
const VALUE_SIZE: usize = 2 * size_of::<Value>();
const MAP_SIZE: usize = 640;

/// The start of the error of a document that exceeds a limit.
pub(super) const TOO_LARGE: &str = "an object is too large";

/// A document.
#[derive(Debug)]
pub(super) struct Document {
    /// Its content, with an empty array in place of `items`.
    pub(super) root: Value,
    /// Each of its `items`, as JSON.
    pub(super) items: Vec<String>,
}

impl<'de> Deserialize<'de> for Document {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut items = Vec::new();
        let root = Bounded {
            left: &mut { OBJECT_LIMIT },
            place: Place::Root(&mut items),
        };
        let root = root.deserialize(deserializer)?;
        Ok(Self { root, items })
    }
}

/// Where in its document a value is.
enum Place<'a> {
    Root(&'a mut Vec<String>),
    Items(&'a mut Vec<String>),
    Inside,
}

/// Reads a [`Value`], and takes its memory from `left`.
struct Bounded<'a> {
    left: &'a mut usize,
    place: Place<'a>,
}

impl<'a> Bounded<'a> {
    fn inside(left: &'a mut usize) -> Self {
        let place = Place::Inside;
        Self { left, place }
    }
}

fn take<E: de::Error>(left: &mut usize, size: usize) -> Result<(), E> {
    *left = left.checked_sub(size).ok_or_else(|| E::custom(TOO_LARGE))?;
    Ok(())
}

impl<'de> DeserializeSeed<'de> for Bounded<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        take(self.left, VALUE_SIZE)?;
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Bounded<'_> {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<Value, E> {
        take(self.left, value.len())?;
        Ok(value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Value, A::Error> {
        let mut values = Vec::new();
        if let Place::Items(items) = self.place {
            let mut room = ITEMS_LIMIT;
            while let Some(item) =
                sequence.next_element_seed(Bounded::inside(&mut { *self.left }))?
            {
                let text = item.to_string();
                take(&mut room, VALUE_SIZE + text.len())?;
                items.push(text);
            }
        } else {
            while let Some(value) = sequence.next_element_seed(Bounded::inside(self.left))? {
                values.push(value);
            }
        }
        Ok(values.into())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            let node = if map.is_empty() { MAP_SIZE } else { VALUE_SIZE };
            take(self.left, node + key.len())?;
            let place = match &mut self.place {
                Place::Root(items) if key == "items" => Place::Items(items),
                Place::Root(_) | Place::Items(_) | Place::Inside => Place::Inside,
            };
            let left = &mut *self.left;
            map.insert(key, entries.next_value_seed(Bounded { left, place })?);
        }
        Ok(map.into())
    }
}
