"""Embed blood cells with the variational autoencoder of scvi-tools, from genes of 700 cells that come with scanpy."""

import sys

import scanpy
import scvi
from lightning.pytorch.strategies import StrategyRegistry

import lightning_dopt  # noqa: F401  # the one new line: it makes strategy="diloco" known

if __name__ == "__main__":
    scvi.settings.seed = 0
    cells = scanpy.datasets.pbmc68k_reduced().raw.to_adata()
    scvi.model.SCVI.setup_anndata(cells)
    model = scvi.model.SCVI(cells, gene_likelihood="normal")
    model.train(
        max_epochs=40,
        batch_size=64,
        train_size=0.8,
        check_val_every_n_epoch=40,
        accelerator="cpu",
        devices=int(sys.argv[2]) if len(sys.argv) > 2 else 2,
        strategy=StrategyRegistry.get(sys.argv[1]),  # by name scvi-tools shares the data out only if it has "ddp" in it
        enable_progress_bar=False,
    )
    if model.trainer.is_global_zero:
        print(f"validation ELBO: {float(model.history['elbo_validation'].iloc[-1, 0]):.1f}")
