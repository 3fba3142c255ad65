"""Control variates for replicas with different data, computed from the messages that are sent anyway.

Adam and the orthogonalization normalize the step of each replica. With different data, the changes then cancel at a point where
the gradients do not. So each replica learns how its gradient differs from the mean one, and subtracts that::

    in each step     gradient -= variate
    in each round    variate = (1 - LEAK) * variate + RATE * scale * (own message - mean message)

The scale turns a message into a gradient. It is the same on all replicas, so the variates add up to zero with the weights of the
mean, and the mean gradient is unchanged. The idea is that of SCAFFOLD (Karimireddy et al., arXiv 1910.06378), which sends its
variates and so doubles the bytes.

:mod:`.replica` has this rule, :mod:`.scales` the scale, and :mod:`.evidence` decides whether the data differ.
:mod:`.ranks` connects them to an engine, and :mod:`lightning_dopt.sites.features.variates` to a site.
"""
