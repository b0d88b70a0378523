// audit_events.so calls a Python function for some of the interpreter's audit events. A hook of
// sys.addaudithook gets all of them, among them each id(), and so each hash of a tensor.

#include <cstdlib>
#include <cstring>

// NOLINTBEGIN(readability-identifier-naming)
extern "C" {
struct PyObject;
struct PyThreadState;
struct PyInterpreterState;
int PySys_AddAuditHook(int (*hook)(const char* event, PyObject* arguments, void* data), void* data);
PyObject* PyObject_CallObject(PyObject* function, PyObject* arguments);
int PyCallable_Check(PyObject* object);
PyInterpreterState* PyInterpreterState_Get();
PyThreadState* PyThreadState_Get();
void PyThreadState_EnterTracing(PyThreadState* thread);
void PyThreadState_LeaveTracing(PyThreadState* thread);
void Py_IncRef(PyObject* object);
void Py_DecRef(PyObject* object);
}
// NOLINTEND(readability-identifier-naming)

namespace {

struct Listener {
  const char* event;
  PyObject* reference;  ///< a weak one, to the function
  PyInterpreterState* interpreter;
};

int on_event(const char* event, PyObject* arguments, void* data) {
  const Listener& listener = *static_cast<const Listener*>(data);
  if (std::strcmp(event, listener.event) != 0 || PyInterpreterState_Get() != listener.interpreter)
    return 0;
  PyObject* const function = PyObject_CallObject(listener.reference, nullptr);
  int status = 0;
  if (PyCallable_Check(function) != 0) {
    // As for a hook of sys.addaudithook, a debugger or a tracer does not see the call.
    PyThreadState_EnterTracing(PyThreadState_Get());
    PyObject* const result = PyObject_CallObject(function, arguments);
    PyThreadState_LeaveTracing(PyThreadState_Get());
    status = result == nullptr ? -1 : 0;
    Py_DecRef(result);
  }
  Py_DecRef(function);
  return status;
}

}  // namespace

/// Calls a function with the arguments of each later `event`, for as long as the weak `reference`
/// gives one. It needs the GIL.
extern "C" int teson_on_audit_event(const char* event, PyObject* reference) {
  // A hook cannot be removed, so its listener is never freed.
  auto* const listener = static_cast<Listener*>(std::malloc(sizeof(Listener)));
  Py_IncRef(reference);
  *listener = {::strdup(event), reference, PyInterpreterState_Get()};
  return PySys_AddAuditHook(on_event, listener);
}
