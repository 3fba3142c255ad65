// Browsers start no worker from a local file, and the search runs in one. This class runs its script in a hidden frame.
class FrameWorker extends EventTarget {
  constructor(url) {
    super()
    const frame = document.createElement("iframe")
    frame.hidden = true
    document.body.append(frame)
    this.scope = frame.contentWindow
    this.scope.postMessage = data => this.dispatchEvent(new MessageEvent("message", { data }))

    const script = frame.contentDocument.createElement("script")
    script.src = url
    this.loaded = new Promise(resolve => script.addEventListener("load", resolve))
    frame.contentDocument.body.append(script)
  }

  async postMessage(data) {
    await this.loaded
    this.scope.dispatchEvent(new MessageEvent("message", { data }))
  }
}

if (location.protocol === "file:") {
  window.Worker = FrameWorker
}
