"""Keep the tables about ``slow_link`` in step with its defaults.

Set ``DOPT_BENCHMARK_DATA`` to a folder with these files:

* ``tinyshakespeare/input.txt`` is Tiny Shakespeare.
* ``trec/`` has the questions of Li and Roth (2002) as ``train.txt`` and ``test.txt``, and ``banking77/`` has ``train.csv`` and
  ``test.csv`` of Casanueva et al. (2020).
* ``wikitext2_part/test.txt`` is the test set of WikiText-2 (Merity et al., 2016).
* ``mnist/`` has the four gzip files of MNIST, by LeCun, Cortes and Burges.
* ``cifar10_12k/cifar10_12k.npz`` has 10,000 training and 2,000 test images of CIFAR-10, with the classes in turn. Its arrays
  are ``train_images``, ``train_labels``, ``test_images`` and ``test_labels``, in uint8 with the channels last. Ours were
  decoded from JPEG copies.
"""
