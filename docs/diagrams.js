// Draws the Mermaid blocks of a page. Without a network, they stay readable as text.
// The hash is that of dist/mermaid.min.js in the npm package of this version.
const MERMAID = "https://cdn.jsdelivr.net/npm/mermaid@11.12.2/dist/mermaid.min.js";
const HASH = "sha384-1ggI9FC3CkghppRD/XCR4aD+jp4DxwXlJIW0wxhyTLNKuiZEW3c4BwcjKXl0iVAJ";

const blocks = document.querySelectorAll(".mermaid");
if (blocks.length) {
  for (const block of blocks) block.style.cssText = "white-space: pre-wrap; margin-bottom: 24px";
  const script = document.createElement("script");
  Object.assign(script, { src: MERMAID, integrity: HASH, crossOrigin: "anonymous" });
  script.onload = () => {
    mermaid.initialize({ startOnLoad: false, sequence: { mirrorActors: false } });
    for (const block of blocks) block.style.whiteSpace = "";
    mermaid.run({ nodes: blocks });
  };
  document.head.append(script);
}
