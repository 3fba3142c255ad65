- title: "PyTorch Distributed: Experiences on Accelerating Data Parallel Training"
  name: lightning_dopt.CompressedDDPStrategy
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy compressed_ddp --trainer.strategy.codec identity
  note: "`strategy=\"ddp\"` is torch's own"
- title: "Distributed Stochastic Gradient Descent: Nonconvexity, Nonsmoothness, and Convergence to Local Minima"
  arxiv: "2003.02818"
  name: lightning_dopt.combine.Damped
  basis: abstract
  command: dopt recipes run corrections/mixing
  note: "a rule to combine, for your own plan"
- title: "Optimal Algorithms for Smooth and Strongly Convex Distributed Optimization in Networks"
  arxiv: "1702.08704"
  name: lightning_dopt.combine.Chebyshev
  basis: equations
  command: dopt recipes run corrections/mixing
  note: "its accelerated gossip, as a rule to combine"
- title: "Is Consensus Acceleration Possible in Decentralized Optimization over Slowly Time-Varying Networks?"
  arxiv: "2301.11817"
  name: lightning_dopt.combine.MomentumGossip
  basis: abstract
  command: dopt recipes run corrections/mixing
  note: "a rule to combine, for your own plan"
- title: "Consensus Control for Decentralized Deep Learning"
  arxiv: "2102.04828"
  name: lightning_dopt.sync.schedules.Drifted
  basis: equations
  command: dopt recipes run corrections/mixing
  note: "a schedule, for your own plan"
- title: "Byzantine-Robust Distributed Learning: Towards Optimal Statistical Rates"
  arxiv: "1803.01498"
  name: lightning_dopt.combine.Trimmed
  basis: equations
  command: dopt recipes run corrections/mixing
- title: "Taming Unbalanced Training Workloads in Deep Learning with Partial Collective Operations"
  arxiv: "1908.04207"
  name: lightning_dopt.comm.leave_out.LeaveOut
  basis: equations
  command: dopt fit -c vision/mlp --trainer.devices 3 --trainer.strategy compressed_ddp --trainer.strategy.leave_out 1
- title: "FP8 formats for deep learning"
  arxiv: "2209.05433"
  name: lightning_dopt.compress.FP8
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy compressed_ddp --trainer.strategy.codec fp8
- title: "Natural Compression for Distributed Deep Learning"
  arxiv: "1905.10988"
  name: lightning_dopt.compress.Natural
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy compressed_ddp --trainer.strategy.codec natural
- title: "Communication Compression for Decentralized Training"
  arxiv: "1803.06443"
  name: lightning_dopt.compress.Averaged
  basis: equations
  command: dopt recipes run corrections/tracking
  note: "its extrapolation, as an error memory"
- title: "Random Scaling and Momentum for Non-smooth Non-convex Optimization"
  arxiv: "2405.09742"
  name: lightning_dopt.optim.RandomScaling
  basis: abstract
  command: dopt fit -c vision/mlp --model.optimizer random_scaling --model.lr 0.03
- title: "Dion2: A Simple Method to Shrink Matrix in Muon"
  arxiv: "2512.16928"
  name: lightning_dopt.optim.Dion2
  basis: code
  command: dopt fit -c vision/mlp --model.optimizer dion2 --model.lr 0.01
- title: "GaLore: Memory-Efficient LLM Training by Gradient Low-Rank Projection"
  arxiv: "2403.03507"
  name: lightning_dopt.optim.GaLore
  basis: code
  command: dopt fit -c vision/mlp --model.optimizer galore --model.lr 0.01
- title: "Exponential Graph is Provably Efficient for Decentralized Deep Training"
  name: lightning_dopt.topology.OnePeerExponential
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy gossip --trainer.strategy.topology one_peer_exponential
- title: "Beyond Exponential Graph: Communication-Efficient Topologies for Decentralized Learning via Finite-time Convergence"
  name: lightning_dopt.topology.BaseGraph
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy gossip --trainer.strategy.topology base_graph
- title: "Communication-Efficient Topologies for Decentralized Learning with O(1) Consensus Rate"
  name: lightning_dopt.topology.DEquiStatic
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy gossip --trainer.strategy.topology d_equi_static
- title: "Moshpit SGD: Communication-Efficient Decentralized Training on Heterogeneous Unreliable Devices"
  name: lightning_dopt.topology.MoshpitGrid
  basis: equations
  command: dopt fit -c vision/mlp --trainer.devices 4 --trainer.strategy gossip --trainer.strategy.topology moshpit_grid
- title: "BlueFog: Make Decentralized Algorithms Practical For Optimization and Deep Learning"
  name: lightning_dopt.topology.InnerOuter
  basis: code
  command: dopt recipes run corrections/mixing
  note: "its dynamic graphs, as a topology for your own plan"
- title: "Federated Adversarial Learning: A Framework with Convergence Analysis"
  arxiv: "2208.03635"
  name: lightning_dopt.recipes.papers.adversarial.attacked
  basis: abstract
  command: dopt fit -c vision/mlp --trainer.strategy fedavg --model lightning_dopt.recipes.papers.vision.clients.Robust
  note: "for your own model, call it in `training_step`"
- title: "Boosting Large-scale Parallel Training Efficiency with C4: A Communication-Driven Approach"
  arxiv: "2406.04594"
  name: lightning_dopt.callbacks.CommHealth
  basis: abstract
  command: dopt fit -c vision/mlp --trainer.strategy diloco --trainer.callbacks+=lightning_dopt.callbacks.CommHealth
  note: "C4D, its diagnosis of slow and hung jobs; without the half that plans network paths"
