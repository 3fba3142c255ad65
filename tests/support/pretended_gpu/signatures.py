"""Let the functions of the mock refuse the arguments that those of the installed torch refuse."""

import inspect
from contextlib import contextmanager


def take_signatures(mock, real):
    """Change a module such as ``torch.far`` after one such as ``torch.mps``, with the methods of its streams and events."""
    for name, own in list(vars(mock).items()):
        model = getattr(real, name, None)
        if name in ("Stream", "Event") and model is not None:
            take_signatures(own, model)
        elif inspect.isfunction(model) and callable(own) and not name.startswith("_"):
            setattr(mock, name, _like(model, own))


def _like(model, own):
    signature = inspect.signature(model)

    def call(*args, **options):
        signature.bind(*args, **options)
        return own(*args, **options)

    @contextmanager
    def as_generator(*args, **options):
        """Its block ends when it is collected."""
        with call(*args, **options):
            yield

    return as_generator if inspect.isgeneratorfunction(inspect.unwrap(model)) else call
