- title: "Communication-Efficient Learning of Deep Networks from Decentralized Data"
  arxiv: "1602.05629"
  name: lightning_dopt.plans.fedavg
  basis: equations
  command: dopt recipes run vision/federated
- title: "DiLoCo: Distributed Low-Communication Training of Language Models"
  arxiv: "2311.08105"
  name: lightning_dopt.plans.diloco
  basis: equations
  command: dopt fit -c llm/diloco
- title: "FedSpeed: Larger Local Interval, Less Communication Round, and Higher Generalization Accuracy"
  arxiv: "2302.10429"
  name: lightning_dopt.plans.fedspeed
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy fedspeed
- title: "ProxSkip: Yes! Local Gradient Steps Provably Lead to Communication Acceleration! Finally!"
  arxiv: "2202.09357"
  name: lightning_dopt.plans.proxskip
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy proxskip
- title: "Communication-Efficient Gradient Descent-Accent Methods for Distributed Variational Inequalities: Unified Analysis and Local Updates"
  arxiv: "2306.05100"
  name: lightning_dopt.plans.proxskip
  basis: code
  command: dopt recipes run minmax
  note: "ProxSkip-VIP, with `maximise=`"
- title: "Decentralized Stochastic Optimization and Gossip Algorithms with Compressed Communication"
  arxiv: "1902.00340"
  name: lightning_dopt.plans.choco_sgd
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy choco_sgd
- title: "DiPaCo: Distributed Path Composition"
  arxiv: "2403.10616"
  name: lightning_dopt.plans.dipaco
  basis: abstract
  command: dopt fit -c vision/mlp --trainer.strategy dipaco --trainer.strategy.paths '[[0,0],[0,1]]' --trainer.strategy.modules '[net.0.*,net.2.*]' --trainer.strategy.evaluate local
  note: "here two paths share their first layer; samples are not routed"
- title: "Adaptive Personalized Federated Learning"
  arxiv: "2003.13461"
  name: lightning_dopt.plans.apfl
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy apfl --model lightning_dopt.recipes.papers.vision.clients.Personalized
  note: "APFL; needs a model in `federated.Personal`"
- title: "CELLM: An Efficient Communication in Large Language Models Training for Federated Learning"
  arxiv: "2407.20557"
  name: lightning_dopt.plans.cellm
  basis: abstract
  command: dopt fit -c llm/finetune --model.lora 8 --trainer.strategy cellm
- title: "Federated LoRA with Sparse Communication"
  arxiv: "2406.05233"
  name: lightning_dopt.plans.cellm
  basis: code
  command: dopt fit -c llm/finetune --model.lora 8 --trainer.strategy cellm
- title: "1-bit Adam: Communication Efficient Large-Scale Training with Adam's Convergence Speed"
  arxiv: "2102.02888"
  name: lightning_dopt.plans.one_bit_adam
  basis: code
  command: dopt fit -c llm/ddp --trainer.strategy one_bit_adam
- title: "Quasi-Global Momentum: Accelerating Decentralized Deep Learning on Heterogeneous Data"
  arxiv: "2102.04761"
  name: lightning_dopt.plans.qg_dsgdm
  basis: code
  command: dopt recipes run vision/heterogeneity
- title: "Distributed Methods with Compressed Communication for Solving Variational Inequalities, with Theoretical Guarantees"
  arxiv: "2110.03313"
  name: lightning_dopt.plans.masha
  basis: abstract
  command: dopt recipes run minmax
- title: "A Single Merging Suffices: Recovering Server-based Learning Performance in Decentralized Learning"
  arxiv: "2507.06542"
  name: lightning_dopt.plans.single_merge
  basis: code
  command: dopt recipes run merging
- title: "Row-Stochastic Matrices Can Provably Outperform Doubly Stochastic Matrices in Decentralized Learning"
  arxiv: "2511.19513"
  name: lightning_dopt.topology.NodeWeighted
  basis: abstract
  command: dopt recipes run row_stochastic
  note: "as a plan, `plans.weighted_gossip`"
- title: "Decentralized Riemannian Conjugate Gradient Method on the Stiefel Manifold"
  arxiv: "2308.10547"
  name: lightning_dopt.plans.drcgd
  basis: abstract
  command: dopt fit -c vision/mlp --trainer.strategy drcgd --trainer.strategy.match net.0.weight
- title: "Federated Stochastic Gradient Langevin Dynamics"
  arxiv: "2004.11231"
  name: lightning_dopt.plans.fsgld
  basis: abstract
  command: dopt fit -c vision/mlp --trainer.strategy fsgld
- title: "Decentralized Deep Learning with Arbitrary Communication Compression"
  arxiv: "1907.09356"
  name: lightning_dopt.plans.choco_sgd
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy choco_sgd
- title: "EF21 with Bells & Whistles: Practical Algorithmic Extensions of Modern Error Feedback"
  arxiv: "2110.03294"
  name: lightning_dopt.plans.ef21
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy ef21 --trainer.strategy.fraction 0.5
  note: "its partial participation"
- title: "Momentum Provably Improves Error Feedback!"
  arxiv: "2305.15155"
  name: lightning_dopt.plans.ef21
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy ef21 --trainer.strategy.momentum 0.9
- title: "A Quadratic Synchronization Rule for Distributed Deep Learning"
  arxiv: "2310.14423"
  name: lightning_dopt.plans.qsr
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy qsr
- title: "A Robust Gradient Tracking Method for Distributed Optimization over Directed Networks"
  arxiv: "2003.13980"
  name: lightning_dopt.plans.robust_tracking
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy robust_tracking
- title: "Achieving Geometric Convergence for Distributed Optimization over Time-Varying Graphs"
  arxiv: "1607.03218"
  name: lightning_dopt.plans.diging
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy diging
- title: "Adaptive Federated Optimization"
  arxiv: "2003.00295"
  name: lightning_dopt.plans.fedadagrad
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy fedadagrad
- title: "AdLoCo: adaptive batching significantly improves communications efficiency and convergence for Large Language Models"
  arxiv: "2508.18182"
  name: lightning_dopt.plans.adloco
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy adloco
- title: "BEER: Fast O(1/T) Rate for Decentralized Nonconvex Optimization with Communication Compression"
  arxiv: "2201.13320"
  name: lightning_dopt.plans.beer
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy beer
- title: "Can Decentralized Algorithms Outperform Centralized Algorithms? A Case Study for Decentralized Parallel Stochastic Gradient Descent"
  arxiv: "1705.09056"
  name: lightning_dopt.plans.gossip
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy gossip
- title: "Can Model Merging Improve Aggregation in DiLoCo?"
  arxiv: "2607.03011"
  name: lightning_dopt.plans.isoloco
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy isoloco
- title: "CO2: Efficient Distributed Training with Full Communication-Computation Overlap"
  arxiv: "2401.16265"
  name: lightning_dopt.plans.co2
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy co2
- title: "Communication Efficient Distributed Training with Distributed Lion"
  arxiv: "2404.00438"
  name: lightning_dopt.plans.distributed_lion
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy distributed_lion
- title: "Communication Efficient LLM Pre-training with SparseLoCo"
  arxiv: "2508.15706"
  name: lightning_dopt.plans.sparseloco
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy sparseloco
- title: "Compressed Decentralized Proximal Stochastic Gradient Method for Nonconvex Composite Problems with Heterogeneous Data"
  arxiv: "2302.14252"
  name: lightning_dopt.plans.dprox_sgt
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy dprox_sgt --trainer.strategy.codec int8
- title: "D2: Decentralized Training over Decentralized Data"
  arxiv: "1803.07068"
  name: lightning_dopt.plans.d2
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy d2
- title: "DecentLaM: Decentralized Momentum SGD for Large-Batch Deep Training"
  arxiv: "2104.11981"
  name: lightning_dopt.plans.decentlam
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy decentlam
- title: "Decentralized Gradient Tracking with Local Steps"
  arxiv: "2301.01313"
  name: lightning_dopt.plans.k_gt
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy k_gt
- title: "Decentralized Riemannian Gradient Descent on the Stiefel Manifold"
  arxiv: "2102.07091"
  name: lightning_dopt.plans.riemannian_tracking
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy riemannian_tracking
- title: "Deep Gradient Compression: Reducing the Communication Bandwidth for Distributed Training"
  arxiv: "1712.01887"
  name: lightning_dopt.plans.dgc
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy dgc
- title: "DeepSqueeze: Decentralization Meets Error-Compensated Compression"
  arxiv: "1907.07346"
  name: lightning_dopt.plans.deep_squeeze
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy deep_squeeze
- title: "DeMo: Decoupled Momentum Optimization"
  arxiv: "2411.19870"
  name: lightning_dopt.plans.demo
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy demo
- title: "DES-LOC: Desynced Low Communication Adaptive Optimizers for Training Foundation Models"
  arxiv: "2505.22549"
  name: lightning_dopt.plans.desloc
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy desloc
- title: "Dion: Distributed Orthonormalized Updates"
  arxiv: "2504.05295"
  name: lightning_dopt.plans.dion
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy dion
- title: "Distributed Learning with Compressed Gradient Differences"
  arxiv: "1901.09269"
  name: lightning_dopt.plans.diana
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy diana
- title: "Distributed Stochastic Gradient Tracking Methods"
  arxiv: "1805.11454"
  name: lightning_dopt.plans.gradient_tracking
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy gradient_tracking
- title: "Don't Use Large Mini-Batches, Use Local SGD"
  arxiv: "1808.07217"
  name: lightning_dopt.plans.post_local_sgd
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy post_local_sgd
- title: "DRIVE: One-bit Distributed Mean Estimation"
  arxiv: "2105.08339"
  name: lightning_dopt.plans.drive
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy drive
- title: "Eager Updates For Overlapped Communication and Computation in DiLoCo"
  arxiv: "2502.12996"
  name: lightning_dopt.plans.eager_diloco
  basis: abstract
  command: dopt fit -c vision/mlp --trainer.strategy eager_diloco
- title: "EControl: Fast Distributed Optimization with Compression and Error Control"
  arxiv: "2311.05645"
  name: lightning_dopt.plans.econtrol
  basis: abstract
  command: dopt fit -c vision/mlp --trainer.strategy econtrol
- title: "EF21: A New, Simpler, Theoretically Better, and Practically Faster Error Feedback"
  arxiv: "2106.05203"
  name: lightning_dopt.plans.ef21
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy ef21
- title: "Efficient-Adam: Communication-Efficient Distributed Adam"
  arxiv: "2205.14473"
  name: lightning_dopt.plans.efficient_adam
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy efficient_adam
- title: "Error Feedback Fixes SignSGD and other Gradient Compression Schemes"
  arxiv: "1901.09847"
  name: lightning_dopt.plans.compressed_ddp
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy compressed_ddp --trainer.strategy.codec sign
- title: "Error Feedback Reloaded: From Quadratic to Arithmetic Mean of Smoothness Constants"
  arxiv: "2402.10774"
  name: lightning_dopt.plans.ef21
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy ef21
  note: "EF21-W takes the steps of EF21 with these compressors"
- title: "Exact Diffusion for Distributed Optimization and Learning - Part I: Algorithm Development"
  arxiv: "1702.05122"
  name: lightning_dopt.plans.exact_diffusion
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy exact_diffusion
- title: "EXTRA: An Exact First-Order Algorithm for Decentralized Consensus Optimization"
  arxiv: "1404.6264"
  name: lightning_dopt.plans.extra
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy extra
- title: "Fair Federated Medical Image Segmentation via Client Contribution Estimation"
  arxiv: "2303.16520"
  name: lightning_dopt.plans.fedce
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy fedce
- title: "Federated Optimization in Heterogeneous Networks"
  arxiv: "1812.06127"
  name: lightning_dopt.plans.fedprox
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy fedprox
- title: "FEDZIP: A Compression Framework for Communication-Efficient Federated Learning"
  arxiv: "2102.01593"
  name: lightning_dopt.plans.fedzip
  basis: abstract
  command: dopt fit -c vision/mlp --trainer.strategy fedzip
- title: "Improving Federated Learning Communication Efficiency with Global Momentum Fusion for Gradient Compression Schemes"
  arxiv: "2211.09320"
  name: lightning_dopt.plans.gmf
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy gmf
- title: "Improving the Model Consistency of Decentralized Federated Learning"
  arxiv: "2302.04083"
  name: lightning_dopt.plans.dfedsam
  basis: abstract
  command: dopt fit -c vision/mlp --trainer.strategy dfedsam
- title: "L-GreCo: Layerwise-Adaptive Gradient Compression for Efficient and Accurate Deep Learning"
  arxiv: "2210.17357"
  name: lightning_dopt.plans.l_greco
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy l_greco
- title: "lo-fi: distributed fine-tuning without communication"
  arxiv: "2210.11948"
  name: lightning_dopt.plans.lo_fi
  basis: abstract
  command: dopt fit -c vision/mlp --trainer.strategy lo_fi
- title: "Local Methods with Adaptivity via Scaling"
  arxiv: "2406.00846"
  name: lightning_dopt.plans.savic
  basis: abstract
  command: dopt fit -c vision/mlp --trainer.strategy savic
- title: "Local SGD Converges Fast and Communicates Little"
  arxiv: "1805.09767"
  name: lightning_dopt.plans.local_sgd
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy local_sgd
- title: "Moniqua: Modulo Quantized Communication in Decentralized SGD"
  arxiv: "2002.11787"
  name: lightning_dopt.plans.moniqua
  basis: abstract
  command: dopt fit -c vision/mlp --trainer.strategy moniqua
- title: "MT-DAO: Multi-Timescale Distributed Adaptive Optimizers with Local Updates"
  arxiv: "2510.05361"
  name: lightning_dopt.plans.mt_dao
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy mt_dao
- title: "MuLoCo: Muon is a practical inner optimizer for DiLoCo"
  arxiv: "2505.23725"
  name: lightning_dopt.plans.muloco
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy muloco
- title: "NEXT: In-Network Nonconvex Optimization"
  arxiv: "1602.00591"
  name: lightning_dopt.plans.gradient_tracking
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy gradient_tracking
- title: "Minibatch vs Local SGD for Heterogeneous Distributed Learning"
  arxiv: "2006.04735"
  name: lightning_dopt.plans.pooled
  basis: abstract
  command: dopt fit -c llm/ddp --trainer.strategy pooled
- title: "NoLoCo: No-all-reduce Low Communication Training Method for Large Models"
  arxiv: "2506.10911"
  name: lightning_dopt.plans.noloco
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy noloco
- title: "On the Linear Speedup Analysis of Communication Efficient Momentum SGD for Distributed Non-Convex Optimization"
  arxiv: "1905.03817"
  name: lightning_dopt.plans.dmsgd
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy dmsgd
- title: "PowerSGD: Practical Low-Rank Gradient Compression for Distributed Optimization"
  arxiv: "1905.13727"
  name: lightning_dopt.plans.powersgd
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy powersgd
- title: "QSGD: Communication-Efficient SGD via Gradient Quantization and Encoding"
  arxiv: "1610.02132"
  name: lightning_dopt.plans.qsgd
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy qsgd
- title: "RelaySum for Decentralized Deep Learning on Heterogeneous Data"
  arxiv: "2110.04175"
  name: lightning_dopt.plans.relay_sgd
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy relay_sgd
- title: "SCAFFOLD: Stochastic Controlled Averaging for Federated Learning"
  arxiv: "1910.06378"
  name: lightning_dopt.plans.scaffold
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy scaffold
- title: "signSGD with Majority Vote is Communication Efficient And Fault Tolerant"
  arxiv: "1810.05291"
  name: lightning_dopt.plans.sign_sgd
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy sign_sgd
- title: "Sketching for First Order Method: Efficient Algorithm for Low-Bandwidth Channel and Vulnerability"
  arxiv: "2210.08371"
  name: lightning_dopt.plans.sketched
  basis: abstract
  command: dopt fit -c vision/mlp --trainer.strategy sketched
- title: "SlowMo: Improving Communication-Efficient Distributed SGD with Slow Momentum"
  arxiv: "1910.00643"
  name: lightning_dopt.plans.slowmo
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy slowmo
- title: "Stochastic Controlled Averaging for Federated Learning with Communication Compression"
  arxiv: "2308.08165"
  name: lightning_dopt.plans.scallion
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy scallion
- title: "Stochastic Gradient Push for Distributed Deep Learning"
  arxiv: "1811.10792"
  name: lightning_dopt.plans.sgp
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy sgp
- title: "Streaming DiLoCo with overlapping communication: Towards a Distributed Free Lunch"
  arxiv: "2501.18512"
  name: lightning_dopt.plans.streaming_diloco
  basis: equations
  command: dopt fit -c vision/mlp --trainer.strategy streaming_diloco
- title: "TernGrad: Ternary Gradients to Reduce Communication in Distributed Deep Learning"
  arxiv: "1705.07878"
  name: lightning_dopt.plans.terngrad
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy terngrad
- title: "Training Neural Networks with Fixed Sparse Masks"
  arxiv: "2111.09839"
  name: lightning_dopt.plans.fish_mask
  basis: code
  command: dopt fit -c vision/mlp --trainer.strategy fish_mask
