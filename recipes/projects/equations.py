"""Solve Poisson's equation with a physics-informed network of PINA."""

from lightning.pytorch import seed_everything
from pina import Trainer
from pina.model import FeedForward
from pina.problem.zoo import Poisson2DSquareProblem
from pina.solver import PhysicsInformedSingleModelSolver

import lightning_dopt  # noqa: F401

from ._round_trip import report, trainer_options

if __name__ == "__main__":
    seed_everything(0, verbose=False)
    problem = Poisson2DSquareProblem()
    problem.discretise_domain(320)
    points = problem.spatial_domain.sample(16, "grid")
    solver = PhysicsInformedSingleModelSolver(problem, FeedForward(2, 1))
    trainer = Trainer(solver, batch_size=16, train_size=0.8, val_size=0.2, max_epochs=40, **trainer_options())
    trainer.train()
    trainer.save_checkpoint("solver.ckpt")
    loaded = type(solver).load_from_checkpoint("solver.ckpt", problem=problem, model=FeedForward(2, 1))
    score = f"validation loss {trainer.callback_metrics['val_loss']:.3f}"
    report(trainer, score, solver(points).tensor, loaded(points).tensor)
