- title: "GNNPipe: Scaling Deep GNN Training with Pipelined Model Parallelism"
  arxiv: "2308.10087"
  name: lightning_dopt.recipes.papers.graphs.gnnpipe.GNNPipe
  basis: abstract
  command: dopt recipes run graphs/gnnpipe
  test: tests/recipes/test_recipes_graphs_gnnpipe.py::test_chunks_equal_autograd_with_constant_embeddings_on_edges_from_later_chunks
  note: "without the hybrid split; the graph of digits stands in for large graphs"
- title: "Graph Neural Networks Gone Hogwild"
  arxiv: "2407.00494"
  name: lightning_dopt.recipes.papers.graphs.energy.EnergyGNN
  basis: abstract
  command: dopt recipes run graphs/hogwild
  test: tests/recipes/test_recipes_graphs.py::test_any_delay_reaches_the_closed_form
  note: "without attention; short chains under a virtual clock"
- title: "TIDE: Time Derivative Diffusion for Deep Learning on Graphs"
  arxiv: "2212.02483"
  name: lightning_dopt.recipes.papers.graphs.tide.ReferenceTIDE
  basis: code
  command: dopt recipes run graphs/tide
  test: tests/recipes/test_recipes_graphs.py::test_the_reference_tide_equals_its_dense_equations
  note: "the graph of digits stands in for citation networks"
- title: "DRew: Dynamically Rewired Message Passing with Delay"
  arxiv: "2305.08018"
  name: lightning_dopt.recipes.papers.graphs.drew.DRew
  basis: code
  command: dopt recipes run graphs/drew
  test: tests/recipes/test_recipes_graphs.py::test_drew_sees_as_far_as_its_delay_allows
  note: "the form with graph convolutions, on rings"
- title: "Layer Collaboration in the Forward-Forward Algorithm"
  arxiv: "2305.12393"
  name: lightning_dopt.recipes.papers.learning.forward_forward.ForwardForward
  basis: abstract
  command: dopt recipes run learning/forward_forward
  test: tests/recipes/test_recipes_learning.py::test_each_layer_has_its_logistic_loss_and_no_gradient_leaves_it
  note: "digits stand in for MNIST"
- title: "YOLOv9: Learning What You Want to Learn Using Programmable Gradient Information"
  arxiv: "2402.13616"
  name: lightning_dopt.recipes.papers.learning.detector.BoxDetector
  basis: abstract
  command: dopt recipes run learning/detector
  test: tests/recipes/test_recipes_detector.py::test_the_branch_trains_every_stage_and_changes_no_prediction
  note: "a small GELAN with one grid of boxes, on composed images of digits"
- title: "Gradient is All You Need?"
  arxiv: "2306.09778"
  name: lightning_dopt.recipes.papers.learning.particles.minimize
  basis: equations
  command: dopt recipes run learning/particles
  test: tests/recipes/test_recipes_learning.py::test_particles_on_real_ranks_take_the_steps_of_cbx
  note: "the valley is the recipe's own"
- title: "Federated Zeroth-Order Optimization using Trajectory-Informed Surrogate Gradients"
  arxiv: "2308.04077"
  name: lightning_dopt.recipes.papers.learning.fzoos.fzoos
  basis: code
  command: dopt recipes run learning/fzoos
  test: tests/recipes/test_recipes_learning.py::test_the_surrogates_gradient_approaches_the_true_one
  note: "FZooS; the paper's quadratics, in ten dimensions"
- title: "Communication-Efficient Decentralized Online Continuous DR-Submodular Maximization"
  arxiv: "2208.08681"
  name: lightning_dopt.recipes.papers.dobga.mono_dmfw
  basis: abstract
  command: dopt recipes run learning/submodular
  test: tests/recipes/test_recipes_dobga.py::test_mono_dmfw_is_feasible_without_projection_and_takes_one_gradient_a_round
  note: "DOBGA and Mono-DMFW; the task is the recipe's own"
