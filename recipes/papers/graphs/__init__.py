"""Deep and long-range networks on graphs, with torch_geometric; see docs/reference/recipes.md."""
