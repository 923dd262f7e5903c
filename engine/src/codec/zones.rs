//! The time zones that follow a message; `rpcnet/_core/codec/zones.py` describes their form.
//!
//! The codec knows where a datetime is in the bytes. A pass of its own converts between these places and the counts of
//! text strings that are sent, so messages without zones pay nothing for counting.

use std::collections::{HashMap, VecDeque};

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyString, PyTuple};

use super::pace::Pace;
use super::wire::{Item, Reader, Writer};
use super::{Outcome, Stop, require};

/// A key and a fold.
type Zone = (String, u8);

/// The zones of the datetimes that have been written.
#[derive(Default)]
pub struct SentZones<'py> {
    /// The index of each zone.
    zones: HashMap<Zone, usize>,
    /// Where each datetime with a zone starts, and the index of the zone.
    places: Vec<(usize, usize)>,
    /// The `tzinfo`, the fold and the index of the previous datetime. The next one usually has the same.
    previous: Option<(Bound<'py, PyAny>, u8, Option<usize>)>,
}

impl<'py> SentZones<'py> {
    /// Notes the zone of the datetime that is written at `start`, if it has one.
    pub fn note(&mut self, start: usize, value: &Bound<'py, PyAny>, key_of: &Py<PyAny>) -> Outcome<()> {
        let py = value.py();
        let tzinfo = value.getattr(intern!(py, "tzinfo"))?;
        let fold = value.getattr(intern!(py, "fold"))?.extract()?;
        let index = match &self.previous {
            Some((previous, previous_fold, index)) if previous.is(&tzinfo) && *previous_fold == fold => *index,
            _ => {
                let key: Option<String> = key_of.bind(py).call1((&tzinfo,))?.extract()?;
                let next = self.zones.len();
                key.map(|key| *self.zones.entry((key, fold)).or_insert(next))
            }
        };
        self.previous = Some((tzinfo, fold, index));
        if let Some(index) = index {
            require(self.places.try_reserve(1).is_ok())?;
            self.places.push((start, index));
        }
        Ok(())
    }

    pub fn has_any_since(&self, start: usize) -> bool {
        self.places.last().is_some_and(|(place, _)| *place >= start)
    }

    /// Appends the zones to a complete message, if there are any.
    pub fn append_to(&self, output: &mut Writer, end: &[u8], pace: &mut Pace<'_, '_>) -> Outcome<()> {
        if self.places.is_empty() {
            return Ok(());
        }
        let mut zones: Vec<_> = self.zones.iter().collect();
        zones.sort_by_key(|(_, index)| **index);
        let mut trailer = Writer::new(usize::MAX);
        trailer.item(Item::Array(3))?;
        trailer.item(Item::Array(zones.len()))?;
        for ((key, fold), _) in zones {
            trailer.item(Item::Array(2))?;
            trailer.item(Item::Text(key.as_bytes()))?;
            trailer.item(Item::Unsigned((*fold).into()))?;
        }
        trailer.item(Item::Array(2 * self.places.len()))?;
        let message = output.written();
        let mut input = Reader::new(message);
        for &(start, index) in &self.places {
            let mut skipped = 0;
            while message.len() - input.rest().len() < start {
                pace.step()?;
                skipped += u64::from(matches!(input.item()?, Item::Text(_)));
            }
            input.item()?;
            trailer.item(Item::Unsigned(skipped))?;
            trailer.item(Item::Unsigned(index as u64))?;
        }
        trailer.raw(end)?;
        output.raw(trailer.written())
    }
}

/// The zones of the datetimes that have not been read yet.
#[derive(Default)]
pub struct ReceivedZones<'py> {
    /// How many bytes are left where each datetime starts, and its zone.
    places: VecDeque<(usize, Bound<'py, PyTuple>)>,
}

impl<'py> ReceivedZones<'py> {
    /// Reads the zones after the first item of an untrusted message. Declines any other bytes there.
    pub fn read(py: Python<'py>, mut message: Reader<'_>, end: &[u8], pace: &mut Pace<'_, '_>) -> Outcome<Self> {
        let mut trailer = after_item(message, pace)?;
        let (trailer_bytes, mut places) = (trailer.rest().len(), VecDeque::new());
        if trailer_bytes == 0 {
            return Ok(Self { places });
        }
        require(array(&mut trailer)? == 3)?;
        let zones = read_zones(py, &mut trailer, pace)?;
        let length = array(&mut trailer)?;
        require(length % 2 == 0)?;
        for _ in 0..length / 2 {
            let mut to_skip = number(&mut trailer)?;
            let zone = zones.get(number(&mut trailer)?).ok_or(Stop::Declined)?;
            let place = loop {
                let place = message.rest().len();
                require(place > trailer_bytes)?;
                pace.step()?;
                match message.item()? {
                    Item::Text(_) if to_skip == 0 => break place,
                    Item::Text(_) => to_skip -= 1,
                    _ => (),
                }
            };
            require(places.try_reserve(1).is_ok())?;
            places.push_back((place, zone.clone()));
        }
        require(trailer.rest() == end)?;
        Ok(Self { places })
    }

    /// Returns the zone of the datetime that comes next in the input, if it has one.
    #[inline]
    pub fn take(&mut self, input: Reader<'_>) -> Option<Bound<'py, PyTuple>> {
        if self.places.front()?.0 != input.rest().len() {
            return None;
        }
        self.places.pop_front().map(|(_, zone)| zone)
    }

    /// False if a zone belongs to a text that was not read as a datetime.
    pub fn are_all_taken(&self) -> bool {
        self.places.is_empty()
    }
}

fn read_zones<'py>(
    py: Python<'py>,
    trailer: &mut Reader<'_>,
    pace: &mut Pace<'_, '_>,
) -> Outcome<Vec<Bound<'py, PyTuple>>> {
    let mut zones = Vec::new();
    for _ in 0..array(trailer)? {
        pace.step()?;
        let (Item::Array(2), Item::Text(key), Item::Unsigned(fold @ 0..=1)) =
            (trailer.item()?, trailer.item()?, trailer.item()?)
        else {
            return Err(Stop::Declined);
        };
        require(zones.try_reserve(1).is_ok())?;
        zones.push((PyString::from_bytes(py, key)?, fold).into_pyobject(py)?);
    }
    Ok(zones)
}

/// Returns the input after one item with all its content.
fn after_item<'a>(mut input: Reader<'a>, pace: &mut Pace<'_, '_>) -> Outcome<Reader<'a>> {
    let mut left: usize = 1;
    while left > 0 {
        pace.step()?;
        let inside = match input.item()? {
            Item::Array(length) => length,
            Item::Map(length) => length.saturating_mul(2),
            _ => 0,
        };
        left = (left - 1).saturating_add(inside);
    }
    Ok(input)
}

fn array(input: &mut Reader<'_>) -> Outcome<usize> {
    match input.item()? {
        Item::Array(length) => Ok(length),
        _ => Err(Stop::Declined),
    }
}

fn number(input: &mut Reader<'_>) -> Outcome<usize> {
    match input.item()? {
        Item::Unsigned(number) => usize::try_from(number).map_err(|_| Stop::Declined),
        _ => Err(Stop::Declined),
    }
}
