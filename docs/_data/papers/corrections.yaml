- title: "Understanding Gradient Regularization in Deep Learning: Efficient Finite-Difference Computation and Implicit Bias"
  arxiv: "2210.02720"
  name: lightning_dopt.corrections.GradientRegularization
  basis: abstract
  command: dopt recipes run corrections/regularization
  test: tests/corrections/test_second_gradients.py::test_regularization_on_a_quadratic_adds_the_hessian_times_the_gradient
  note: "digits stand in for larger images"
- title: "Efficient Gradient Tracking Algorithms for Distributed Optimization Problems with Inexact Communication"
  arxiv: "2501.05737"
  name: lightning_dopt.plans.robust_tracking
  basis: abstract
  command: dopt recipes run corrections/tracking
  test: tests/corrections/test_second_gradients.py::test_variance_reduction_with_weights_one_over_t_averages_all_noise
  note: "VRA-DGT; its recursions were not available, so this is robust tracking with averaged messages and the standard estimator"
- title: "Two Losses Are Better Than One: Faster Optimization Using a Cheaper Proxy"
  name: lightning_dopt.plans.proxy_prox
  basis: abstract
  command: dopt recipes run corrections/proxy
  test: tests/corrections/test_second_gradients.py::test_a_round_on_the_proxy_is_a_preconditioned_step
  note: "each rank has its own proxy"
- title: "Noise-Robust and Resource-Efficient ADMM-based Federated Learning"
  arxiv: "2409.13451"
  name: lightning_dopt.plans.robust_admm
  basis: code
  command: dopt recipes run corrections/admm
  test: tests/corrections/test_robust_admm.py::test_equals_the_recursions_of_the_paper
- title: "Accelerated Convergence of Stochastic Heavy Ball Method under Anisotropic Gradient Noise"
  arxiv: "2312.14567"
  name: lightning_dopt.recipes.papers.corrections.heavy_ball.HeavyBall
  basis: abstract
  command: dopt recipes run corrections/heavy_ball
  test: tests/recipes/test_recipes_corrections.py::test_heavy_ball_has_the_expected_loss_of_its_recursion
- title: "Shuffle Private Stochastic Convex Optimization"
  arxiv: "2106.09805"
  name: lightning_dopt.recipes.papers.corrections.shuffle.PrivateSum
  basis: abstract
  command: dopt recipes run corrections/shuffle
  test: tests/recipes/test_recipes_corrections.py::test_the_coins_of_a_private_sum_fit_into_delta
  note: "its protocol and bound were not available; the shuffler is simulated, and our own bound is no guarantee"
- title: "Improving Convergence and Generalization Using Parameter Symmetries"
  arxiv: "2305.13404"
  name: lightning_dopt.recipes.papers.tuning.teleports.Teleports
  basis: code
  command: dopt recipes run tuning/teleports
  test: tests/recipes/test_recipes_teleports.py::test_the_curvature_is_that_of_finite_differences
  note: "teleportation, on digits; `callbacks.Teleport` moves before the first step"
- title: "Optimizing ML Training with Metagradient Descent"
  arxiv: "2503.13751"
  name: lightning_dopt.strategies.bilevel.runtime.replay
  basis: abstract
  command: dopt recipes run tuning/metagradient
  test: tests/strategies/bilevel/test_replay.py::test_equals_full_unrolling
  note: "the task, DiLoCo's outer rates on digits, is ours"
- title: "Weight-Entanglement Meets Gradient-Based Neural Architecture Search"
  arxiv: "2312.10440"
  name: lightning_dopt.recipes.papers.tuning.tangle.Supernet
  basis: code
  command: dopt recipes run tuning/tangle
  test: tests/recipes/test_recipes_corrections.py::test_a_one_hot_mixture_is_the_sliced_network
  note: "TangleNAS; a small search space on digits, with a softmax and SOBA"
- title: "Grass: Compute Efficient Low-Memory LLM Training with Structured Sparse Gradients"
  arxiv: "2406.17660"
  name: lightning_dopt.lowrank.Grass
  basis: equations
  command: dopt fit -c llm/ddp --trainer.callbacks+=lightning_dopt.callbacks.LowRank --trainer.callbacks.blocks blocks --trainer.callbacks.rank 32 --trainer.callbacks.method grass
  test: tests/lowrank/test_grass.py::test_takes_the_steps_of_the_dense_optimizer
  note: "rows are selected after a step, not before it"
- title: "DiLoCoX: A Low-Communication Large-Scale Training Framework for Decentralized Cluster"
  arxiv: "2506.21263"
  name: lightning_dopt.plans.dilocox
  basis: abstract
  command: dopt recipes run tuning/dilocox
  test: tests/plans/test_dilocox.py::test_the_papers_rule_takes_the_mean_rank_of_a_window_and_rounds_by_its_reduction
  note: "the paper's rule is an option; it leaves open how a rank is measured"
