//! `Map.get` and `m[key]`, as a base class of Python's `Map`.
//!
//! A read in the host takes about as long as the call of a Python function. So these two methods are native. They use the
//! attributes of `Scope` in `python/raftmap/_scope.py`, and call its methods only to connect, for a prefix, beside a
//! transaction, and to decode a value.

use pyo3::exceptions::PyKeyError;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyTuple};

use crate::exit::call_python;
use crate::handle::Handle;
use crate::transaction;

type Object<'py> = Bound<'py, PyAny>;

#[pyclass(frozen, subclass, generic, module = "raftmap._native")]
pub(crate) struct Getter;

#[pymethods]
impl Getter {
    /// The arguments are for the `__init__` of the Python class.
    #[new]
    #[pyo3(signature = (*_arguments))]
    fn new(_arguments: &Bound<'_, PyTuple>) -> Self {
        Self
    }

    /// Returns the value of `key`, or `default` if the key is absent.
    #[pyo3(signature = (key, default = None))]
    fn get<'py>(
        slf: &Bound<'py, Self>,
        key: &Object<'py>,
        default: Option<Object<'py>>,
    ) -> PyResult<Option<Object<'py>>> {
        Ok(read(slf, key)?.or(default))
    }

    fn __getitem__<'py>(slf: &Bound<'py, Self>, key: &Object<'py>) -> PyResult<Object<'py>> {
        let py = slf.py();
        let missing = || call_python(py, || py.get_type::<PyKeyError>().call1((key,)));
        read(slf, key)?.ok_or_else(|| missing().map_or_else(|error| error, PyErr::from_value))
    }
}

/// Returns the decoded value of `key` in `scope`, or `None` if the key is absent.
fn read<'py>(scope: &Object<'py>, key: &Object<'py>) -> PyResult<Option<Object<'py>>> {
    let py = scope.py();
    let mut handle = scope.getattr(intern!(py, "_client"))?.getattr(intern!(py, "handle"))?;
    let is_connected = handle.cast::<Handle>().is_ok_and(|handle| handle.get().__bool__());
    if !is_connected || transaction::is_any_running() || scope.getattr(intern!(py, "_prefix"))?.is_truthy()? {
        handle = call_python(py, || scope.call_method0(intern!(py, "_reader")))?;
    }

    let Some(data) = handle.cast::<Handle>()?.get().get_blocking(py, key)? else { return Ok(None) };
    let data = PyBytes::new(py, &data).into_any();
    if scope.getattr(intern!(py, "_has_bytes"))?.is_truthy()? {
        return Ok(Some(data));
    }
    call_python(py, || scope.call_method1(intern!(py, "_decode"), (key, data))).map(Some)
}
