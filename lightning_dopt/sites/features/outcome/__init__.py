"""The self-check of a hosted run: did the machines together do what the script means?

It looks at what has happened, and not at the script, so it also finds causes that nobody has thought of.

================  ===========================================================================================
``observations``  what a machine has seen of its data and its model, and the part of it that the others get
``verdict``       the figures and warnings that follow from the observations of all machines
``exchange``      writes and reads observations in the background
================  ===========================================================================================

Each machine repeats the warnings of the others, and so does a host that only serves.

Figures
-------

``dopt status`` names the kinds of warnings. With ``--json``, its key ``self_check`` has the worst figure of any machine. A
figure is ``null`` if nothing could be compared.

| key | meaning |
|---|---|
| ``coverage`` | the mean share of a machine's training data that an epoch has read, estimated from 128 samples |
| ``same_batches`` | the number of further machines that train on one machine's batches |
| ``leaked`` | the share of a machine's validation samples that another trains on |
| ``last_learning_rate`` | the last learning rate, as a share of the highest |
| ``unequal_tensors`` | the number of entries of the last ``state_dict`` that differ between machines |
| ``findings`` | the kinds of the warnings |

What leaves a machine
---------------------

A machine stores short hashes of at most 256 validation samples, of 64 training samples, of its first batches and of its last
``state_dict``, and hashes of the positions that it has read in its last epochs. It also stores its first and its last training
loss, and after a leak the hashes of the others' validation samples that it trains on. The hashes of samples depend on a random
key of the run. Whoever can read the run has that key, and can test a guess of a sample against them. A machine with
``DifferentialPrivacy`` hashes no batches.

Limits
------

- Samples are recognized by their values before they are collated, so one with random augmentations does not match its copy
  among validation data. A loader without a batch sampler is not checked for such copies.
- Coverage is judged where the machines divide a loader's order, and not under ``--lockstep``. It leaves out epochs in which a
  machine has joined, left or restarted, and fits with ``limit_train_batches``.
- Losses are compared at the end, between machines that have trained from the first step without a restart. Data that are
  learned only poorly give no warning, so validate on the data of all machines.
- The Trainer of transformers gets the checks of coverage and state.
- The check cannot know the learning rate that you meant. Look at the figure if your own code sets the rate.
"""

__all__: list[str] = []
