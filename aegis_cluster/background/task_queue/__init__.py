"""`TaskQueue`: typed functions as tasks, on top of `engine.enqueue` and `Worker`.

- `queue` has the decorator, and runs the functions as a worker. `function` enqueues their calls.
- `signature` checks and converts arguments and results. `handle`: the typed handles.
- `model_fields`, `paths`, `decorators`: unset fields, `pathlib` paths, and supplied parameters.
- `names` refuses two functions with one name. `planning` checks the calls that wait.
- `connection` reaches an engine from any event loop or thread.
"""
