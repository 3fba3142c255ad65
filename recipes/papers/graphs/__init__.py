"""Deep and long-range networks on graphs, with torch_geometric.

* ``gnnpipe`` trains a deep network on one graph without a good cut. Otherwise its ``split="nodes"`` is exact and sends less.
* ``hogwild`` lets nodes compute without waiting for each other.
* ``tide`` learns its reach by heat diffusion. ``ReferenceTIDE`` is the authors' network, and ``TIDE`` our variant for batches
  of graphs.
* ``drew`` delays messages from far away, on small graphs.

Only GNNPipe saves bytes between ranks. The others train under any strategy of replicas, also on your own ``Data``:
``Trainer().fit(NodeClassifier(TIDE(graph.num_features, classes=7)), Graphs(graph))``.
"""
