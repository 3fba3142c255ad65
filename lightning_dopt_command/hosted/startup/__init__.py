"""The folder that a launcher puts on the ``PYTHONPATH`` of its command, so that Python runs ``sitecustomize`` from here."""
