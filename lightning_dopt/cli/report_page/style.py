"""Style and script of the report."""

STYLE = """
:root { color-scheme: light dark; --line: #8884; --best: #2a9d5c; background: Canvas; }
body { font: 16px/1.5 system-ui, sans-serif; max-width: 1240px; margin: 0 auto; padding: 0 16px 48px; }
h1 { margin: 24px 0 8px; } h2 { margin: 40px 0 4px; } h3 { margin: 20px 0 4px; font-size: 1rem; }
p { margin: 4px 0; max-width: 50em; overflow-wrap: anywhere; } ul { padding-left: 1.2em; }
i { display: inline-block; width: .8em; height: .8em; border-radius: 50%; margin-right: .45em; }
table { border-collapse: collapse; font-variant-numeric: tabular-nums; }
td, th { padding: 6px 10px; border-bottom: 1px solid var(--line); text-align: right; }
th { font-weight: 600; } th:first-child { text-align: left; }
thead th { vertical-align: bottom; font-size: .85rem; }
.summary { width: 100%; } .summary td { white-space: nowrap; } .summary tbody th { min-width: 9em; overflow-wrap: break-word; }
.summary tbody th { padding-left: 1.9em; } .summary tbody th i { margin-left: -1.25em; }
.best { font-weight: 700; color: var(--best); } .best span::before { content: "★ "; }
.wide { overflow-x: auto; } .matrix td, .matrix th { white-space: nowrap; }
.charts { display: grid; grid-template-columns: repeat(auto-fill, minmax(min(100%, 480px), 1fr)); gap: 16px; }
.charts > div { min-width: 0; }
#legend { position: sticky; top: 0; z-index: 9; background: Canvas; padding: 8px 0; margin-top: 24px;
  border-bottom: 1px solid var(--line); display: flex; flex-wrap: wrap; gap: 4px 20px; }
#legend label { cursor: pointer; padding: 4px 0; }
#problem { position: sticky; top: 0; z-index: 9; max-width: none; padding: 8px 12px; background: #b33; color: white; }
#problem:empty { display: none; }
#glance { margin-bottom: 24px; } #glance h1 { font-size: 1.5rem; overflow-wrap: anywhere; }
#glance progress { width: 100%; height: 20px; accent-color: var(--best); }
#glance .verdict { font-size: 1.15rem; font-weight: 600; margin: 8px 0; }
#glance dl { display: flex; flex-wrap: wrap; gap: 8px 40px; }
#glance dt { font-size: .85rem; color: GrayText; } #glance dd { margin: 0; font-size: 1.25rem; }
#events { list-style: none; padding: 0; margin-bottom: 32px; columns: 20em; font-size: .9rem; overflow-wrap: anywhere; }
@media (max-width: 700px) { #legend { flex-wrap: nowrap; overflow-x: auto; white-space: nowrap; } }
@media (max-width: 1000px) {
  .summary, .summary tbody { display: block; }
  .summary tbody { display: grid; grid-template-columns: repeat(auto-fill, minmax(min(100%, 340px), 1fr)); gap: 0 32px; }
  .summary thead { display: none; } .summary tr { display: block; padding: 10px 0; border-bottom: 1px solid var(--line); }
  .summary th, .summary td { display: block; border: 0; padding: 2px 0; text-align: left; }
  .summary tbody th { padding-left: 1.25em; }
  .summary td { display: flex; white-space: normal; justify-content: space-between; gap: 12px; }
  .summary td::before { content: attr(data-title); font-weight: 400; color: GrayText; }
  .summary td span { white-space: nowrap; }
}
"""

SCRIPT = """
for (const item of JSON.parse(document.getElementById("figures").textContent)) Bokeh.embed.embed_item(item)
document.addEventListener("change", ({target}) => {
  for (const drawn of Bokeh.documents.flatMap(each => each.roots()).flatMap(figure => figure.renderers))
    if (drawn.tags[0] === Number(target.value)) drawn.visible = target.checked
})
"""

LIVE_SCRIPT = """
async function update() {
  const state = await (await fetch("state", {signal: AbortSignal.timeout(30000)})).json()
  // The page of a run that has ended is its whole report.
  if (String(state.ended) !== document.getElementById("glance").dataset.ended) location.reload()
  for (const [id, html] of Object.entries(state.parts)) document.getElementById(id).innerHTML = html
  for (const chart of Bokeh.documents)
    for (const [name, columns] of Object.entries(state.columns)) {
      const source = chart.get_model_by_name(name)
      if (source) source.data = columns
    }
  return state.problem
}
async function follow() {
  if (!document.hidden)
    document.getElementById("problem").textContent =
      await update().catch(() => "dopt watch does not answer. This is the last known state.")
  setTimeout(follow, 2000)
}
follow()
"""
