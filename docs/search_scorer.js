// Orders the results of a search: the guides' headings, the Python reference, the guides' text, and then the internals.
// Sphinx adds this to a script that is loaded after the one with its own Scorer.
Scorer.score = ([page, title, , , score]) => {
  const words = new URLSearchParams(location.search).get("q").toLowerCase().match(/\w+/g) ?? [];
  // A page comes first for its whole title, except a decision: that can have a guide's subject as its title.
  if (!/^(api$|decisions\/)/.test(page) && title.toLowerCase() === words.join(" ")) return score + 1000;
  if (/^(decisions\/.*|architecture|bugs|internals|invariants|news|paper)$/.test(page)) return score - 1000;
  if (page === "api") return Scorer.term + score / 100;
  // Sphinx gives a word in any heading the score of one in the page's title.
  return score + Scorer.title * words.filter((word) => title.toLowerCase().includes(word)).length;
};
