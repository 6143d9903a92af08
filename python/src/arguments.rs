//! Keys, values and times, as Python gives and takes them.
//!
//! A key is a `str`, stored as UTF-8. Another program may store a key that is not UTF-8. Python sees its invalid bytes as
//! lone surrogates, as in a file name, and can use the key like any other.

use std::time::Duration;

use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyString};

use crate::exit::call_python;

/// The first byte of raftmap's own keys. UTF-8 never contains this byte, so the mapping ends before those keys.
pub(crate) const RESERVED_KEY_BYTE: u8 = 0xFF;

/// A key, or the prefix of some keys.
#[derive(Clone, Default)]
pub(crate) struct Key(pub(crate) Vec<u8>);

impl<'py> FromPyObject<'_, 'py> for Key {
    type Error = PyErr;

    fn extract(key: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let Ok(text) = key.cast::<PyString>() else {
            return Err(PyTypeError::new_err(format!("a key must be a str, not {}", key.get_type().name()?)));
        };
        if let Ok(text) = text.to_str() {
            return Ok(Self(text.into()));
        }

        let bytes: Vec<u8> = text.call_method1("encode", ("utf-8", "surrogateescape"))?.extract()?;
        if bytes.first() == Some(&RESERVED_KEY_BYTE) {
            return Err(PyValueError::new_err("keys that begin with '\\udcff' are reserved for raftmap"));
        }
        Ok(Self(bytes))
    }
}

impl<'py> IntoPyObject<'py> for Key {
    type Target = PyString;
    type Output = Bound<'py, PyString>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        match str::from_utf8(&self.0) {
            Ok(text) => Ok(PyString::new(py, text)),
            Err(_) => {
                let bytes = PyBytes::new(py, &self.0);
                PyString::from_encoded_object(&bytes, Some(c"utf-8"), Some(c"surrogateescape"))
            }
        }
    }
}

/// An encoded value. It is a copy, so that a future holds no Python object and may be dropped without the GIL.
pub(crate) struct Value(pub(crate) Vec<u8>);

impl<'py> FromPyObject<'_, 'py> for Value {
    type Error = PyErr;

    fn extract(value: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        Ok(Self(value.extract::<&[u8]>()?.into()))
    }
}

/// A time that is zero or more. Infinity means no limit.
pub(crate) struct Seconds(pub(crate) Duration);

impl<'py> FromPyObject<'_, 'py> for Seconds {
    type Error = PyErr;

    fn extract(time: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let py = time.py();
        let of_timedelta = |_| call_python(py, || time.call_method0("total_seconds")?.extract());
        let Ok(seconds) = time.extract::<f64>().or_else(of_timedelta) else {
            let name = time.get_type().name()?;
            return Err(PyTypeError::new_err(format!(
                "a time must be a number of seconds or a timedelta, not {name}"
            )));
        };
        if seconds.is_nan() || seconds < 0.0 {
            return Err(PyValueError::new_err(format!("a time must be 0 seconds or more, not {seconds}")));
        }
        Ok(Self(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)))
    }
}

/// A time to live, which is finite and above zero. Other libraries give zero opposite meanings, so it is refused.
#[derive(Clone, Copy)]
pub(crate) struct Ttl(pub(crate) Duration);

impl<'py> FromPyObject<'_, 'py> for Ttl {
    type Error = PyErr;

    fn extract(time: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let Seconds(ttl) = time.extract()?;
        if ttl.is_zero() || ttl == Duration::MAX {
            return Err(PyValueError::new_err("a ttl must be a finite number of seconds above 0"));
        }
        Ok(Self(ttl))
    }
}
