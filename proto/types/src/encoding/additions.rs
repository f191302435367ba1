//! The marks with which a type says which of its parts a later feature level has added.
//!
//! Formats with field names, such as JSON, ignore the marks.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

use super::scope;
use crate::FeatureLevel;

const NO_SCOPE: &str = "a type with additions must pass through meridian_types::encoding";

/// Marks a new field: `#[serde(with = "FieldSince::<2>")]`. Below that level, the field has no bytes and its default
/// value. So the default must mean what the older release does.
pub struct FieldSince<const LEVEL: u16>;

impl<const LEVEL: u16> FieldSince<LEVEL> {
    /// # Errors
    /// Those of the serializer.
    pub fn serialize<T, S>(value: &T, serializer: S) -> Result<S::Ok, S::Error>
    where
        T: Serialize + Default + PartialEq,
        S: Serializer,
    {
        let is_older = !serializer.is_human_readable() && scope::level().is_some_and(|level| level.0 < LEVEL);
        if is_older && *value == T::default() {
            return serializer.serialize_unit();
        }
        VariantSince::<LEVEL>::serialize(value, serializer)
    }

    /// # Errors
    /// Those of the deserializer.
    pub fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
    where
        T: Deserialize<'de> + Default,
        D: Deserializer<'de>,
    {
        if deserializer.is_human_readable() || level_read::<D>()?.0 >= LEVEL {
            T::deserialize(deserializer)
        } else {
            Ok(T::default())
        }
    }
}

/// Marks a new variant, which must follow all older ones. Put `#[serde(serialize_with = "VariantSince::<2>::unit")]` on
/// a variant without fields, and otherwise `#[serde(serialize_with = "VariantSince::<2>::serialize")]` on one field.
pub struct VariantSince<const LEVEL: u16>;

impl<const LEVEL: u16> VariantSince<LEVEL> {
    /// # Errors
    /// Those of the serializer.
    pub fn serialize<T: Serialize, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        if !serializer.is_human_readable() {
            require::<S>(FeatureLevel(LEVEL))?;
        }
        value.serialize(serializer)
    }

    /// # Errors
    /// Those of the serializer.
    pub fn unit<S: Serializer>(serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(&(), serializer)
    }
}

/// A field without bytes, which makes the whole value have at least this level. It is decoded as the level of the whole
/// value. Make it the first field: the attempt at a lower level then ends at once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct AtLevel(pub FeatureLevel);

impl Serialize for AtLevel {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        require::<S>(self.0)?;
        serializer.serialize_unit()
    }
}

impl<'de> Deserialize<'de> for AtLevel {
    fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
        level_read::<D>().map(Self)
    }
}

/// Ends an attempt to encode at a lower level.
fn require<S: Serializer>(needed: FeatureLevel) -> Result<(), S::Error> {
    match scope::level() {
        Some(level) if level >= needed => Ok(()),
        Some(_) => {
            scope::demand(needed);
            Err(ser::Error::custom("the value needs a higher feature level"))
        }
        None => Err(ser::Error::custom(NO_SCOPE)),
    }
}

fn level_read<'de, D: Deserializer<'de>>() -> Result<FeatureLevel, D::Error> {
    scope::level().ok_or_else(|| de::Error::custom(NO_SCOPE))
}
