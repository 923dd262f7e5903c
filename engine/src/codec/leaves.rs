//! The most common dates and identifiers, whose conversion in Python takes longer than that of a whole object.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::PyString;

use super::blank::Blank;
use super::{Outcome, Stop, is_one_of};

/// The fields of a `datetime`, from the year to the microsecond.
type Moment = [u32; 7];

/// The offset of a `datetime` from UTC, in minutes; None if it is naive.
type Offset = Option<i32>;

/// The time zones whose offset is the same on every date. They have no name that would have to be sent.
pub struct FixedZones {
    pub utc: Py<PyAny>,
    pub classes: Vec<Py<PyAny>>,
}

impl FixedZones {
    /// Returns the offset of a zone in minutes; None if the zone is not fixed, or its offset has seconds.
    fn minutes(&self, zone: &Bound<'_, PyAny>) -> Outcome<Option<i32>> {
        let py = zone.py();
        if zone.is(&self.utc) {
            return Ok(Some(0));
        }
        if !is_one_of(&self.classes, zone) {
            return Ok(None);
        }
        let offset = zone.call_method1(intern!(py, "utcoffset"), (py.None(),))?;
        if !offset.is_truthy()? {
            return Ok(Some(0));
        }
        let seconds: f64 = offset.call_method0(intern!(py, "total_seconds"))?.extract()?;
        let minutes = seconds / 60.0;
        let is_usual = seconds % 60.0 == 0.0 && minutes.abs() < 24.0 * 60.0;
        Ok(is_usual.then_some(minutes as i32))
    }
}

/// Returns what `isoformat` gives for a `datetime` that is naive or has a fixed zone; None for any other.
pub fn datetime_text(value: &Bound<'_, PyAny>, fixed: &FixedZones) -> Outcome<Option<Vec<u8>>> {
    let py = value.py();
    let zone = value.getattr(intern!(py, "tzinfo"))?;
    let offset = if zone.is_none() {
        None
    } else if let Some(minutes) = fixed.minutes(&zone)? {
        Some(minutes)
    } else {
        return Ok(None);
    };
    let field = |name: &Bound<'_, PyString>| value.getattr(name)?.extract::<u32>();
    let moment = [
        field(intern!(py, "year"))?,
        field(intern!(py, "month"))?,
        field(intern!(py, "day"))?,
        field(intern!(py, "hour"))?,
        field(intern!(py, "minute"))?,
        field(intern!(py, "second"))?,
        field(intern!(py, "microsecond"))?,
    ];
    Ok(Some(iso_text(moment, offset)))
}

fn iso_text(moment: Moment, offset: Offset) -> Vec<u8> {
    const FIELDS: [(&[u8], usize); 7] = [
        (b"", 4),
        (b"-", 2),
        (b"-", 2),
        (b"T", 2),
        (b":", 2),
        (b":", 2),
        (b".", 6),
    ];
    let shown = if moment[6] == 0 { &moment[..6] } else { &moment[..] };
    let mut text = Vec::with_capacity(32);
    for (number, (before, digits)) in shown.iter().zip(FIELDS) {
        text.extend_from_slice(before);
        push_digits(&mut text, *number, digits);
    }
    if let Some(minutes) = offset {
        text.push(if minutes < 0 { b'-' } else { b'+' });
        push_digits(&mut text, minutes.unsigned_abs() / 60, 2);
        text.push(b':');
        push_digits(&mut text, minutes.unsigned_abs() % 60, 2);
    }
    text
}

/// Appends a number with leading zeros.
fn push_digits(text: &mut Vec<u8>, mut number: u32, digits: usize) {
    let start = text.len();
    text.resize(start + digits, b'0');
    for digit in text[start..].iter_mut().rev() {
        *digit += (number % 10) as u8;
        number /= 10;
    }
}

/// Converts a `UUID`, which holds its value as the attribute `int`.
pub struct Uuid {
    pub class: Py<PyAny>,
    pub blank: Blank,
    /// `SafeUUID.unknown`
    pub safety: Py<PyAny>,
}

impl Uuid {
    pub fn bytes<'py>(value: &Bound<'py, PyAny>) -> Outcome<Bound<'py, PyAny>> {
        let py = value.py();
        Ok(value
            .getattr(intern!(py, "int"))?
            .call_method1(intern!(py, "to_bytes"), (16,))?)
    }

    pub fn create<'py>(&self, py: Python<'py>, bytes: &[u8]) -> Outcome<Bound<'py, PyAny>> {
        let number = u128::from_be_bytes(bytes.try_into().map_err(|_| Stop::Declined)?);
        let object = self.blank.create(py)?;
        object.set(intern!(py, "int"), pyo3::types::PyInt::new(py, number).as_any())?;
        object.set(intern!(py, "is_safe"), self.safety.bind(py))?;
        Ok(object.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_datetime_is_written_as_by_isoformat() {
        assert_eq!(iso_text([1, 2, 3, 4, 5, 6, 0], None), b"0001-02-03T04:05:06");
        assert_eq!(
            iso_text([1, 2, 3, 4, 5, 6, 0], Some(-210)),
            b"0001-02-03T04:05:06-03:30"
        );
        assert_eq!(
            iso_text([9999, 12, 31, 23, 59, 59, 70], Some(0)),
            b"9999-12-31T23:59:59.000070+00:00"
        );
    }
}
