// The manual's search: BM25 over sections, with Lunr's stemmer and stop words. `search.py` prepends Lunr to this file.
//
// It replaces the theme's worker, which knows no synonyms, takes every word for a prefix, and shows only one section of
// a page.

// The types of the theme's messages.
const SETUP = 0;
const READY = 1;
const QUERY = 2;
const RESULT = 3;

const WORD = /[\p{L}\p{N}_]+/gu;
const BETWEEN_PARTS = /_|(?<=\p{Ll})(?=\p{Lu})/u;
// The stemmer would confuse these with "applicant", "contribution" and "import".
const UNSTEMMED = ["application", "contribute", "importance"];
const TITLE_WEIGHT = 4;
const PAIR_WEIGHT = 0.3;
const MAX_RESULTS = 30;
const MAX_EXCERPT_LENGTH = 320;

const stems = new Map(); // by word
const synonymGroups = new Map(); // by stem
const sections = new Map(); // by address
let index;

/** Returns a word's stem, or "" for a stop word. */
function stem(word) {
  const singular = word.toLowerCase().replace(/s$/, "");
  if (UNSTEMMED.includes(singular)) return singular;

  if (!stems.has(word)) {
    const token = lunr.stopWordFilter(new lunr.Token(word.toLowerCase()));
    stems.set(word, token ? lunr.stemmer(token).toString() : "");
  }
  return stems.get(word);
}

/** Returns the stems of a text. A name such as `min_rows` or `BatchNorm` counts as a whole, and by its parts. */
function listStems(text) {
  const words = text.replace(/\w+n['’]t\b|['’]s\b/g, "").match(WORD) ?? [];
  const withParts = words.flatMap((word) => (BETWEEN_PARTS.test(word) ? [word, ...word.split(BETWEEN_PARTS)] : word));
  return withParts.map(stem).filter(Boolean);
}

/** Returns the term that a stem shares with its synonyms. */
function generalize(term) {
  return synonymGroups.get(term) ?? term;
}

/** Returns a text's stems, and the shared terms of those that have synonyms. */
function listTerms(text) {
  const terms = listStems(text);
  return [...terms, ...terms.filter((term) => synonymGroups.has(term)).map(generalize)];
}

/** Returns a term for each two adjacent words, so that a phrase ranks above its scattered words. */
function listPairs(text) {
  const terms = listStems(text).map(generalize);
  return terms.slice(1).map((term, position) => `${terms[position]} ${term}`);
}

function stripTags(html) {
  return html.replace(/<[^>]*>/g, "");
}

function getPage(section) {
  return sections.get(section.location.split("#")[0]);
}

/** Returns a section's terms. A term of greater weight is repeated, as in BM25F (Robertson, Zaragoza and Taylor, 2004). */
function describe(section) {
  const titles = [stripTags(section.title), ...(section.foreignTerms ?? [])];
  const labels = Array(TITLE_WEIGHT).fill(titles).flat();
  const prose = stripTags(`${getPage(section).title} ${section.text}`);
  const texts = [...labels, prose];

  // Indexing every pair of words in the reference would delay the first search.
  const phrases = section.location.startsWith("reference/") ? labels : texts;
  return [...texts.flatMap(listTerms), ...phrases.flatMap(listPairs)];
}

function setUp({ config, docs }) {
  for (const group of config.synonyms) {
    const terms = listStems(group);
    terms.forEach((term) => synonymGroups.set(term, `~${terms[0]}`));
  }
  docs.forEach((section) => sections.set(section.location, section));

  const builder = new lunr.Builder();
  builder.ref("location");
  builder.field("terms", { extractor: describe });
  builder.k1(3);
  builder.b(0.15); // Lunr's default would favour the reference's many sections of one line.
  docs.forEach((section) => builder.add(section, { boost: section.boost }));
  index = builder.build();
}

/** Returns Lunr's matches for a question, the best first. */
function rank(question) {
  const terms = listStems(question);
  if (terms.length === 0) return [];

  return index.query((query) => {
    for (const term of terms) {
      query.term([term, generalize(term)], { boost: 0.5 });
    }
    query.term(listPairs(question), { boost: PAIR_WEIGHT });

    // An unknown last word is probably still being typed. It may already be longer than the stem of the whole word.
    const last = terms.at(-1);
    if (!(generalize(last) in index.invertedIndex)) {
      query.term(last, { wildcard: lunr.Query.wildcard.TRAILING, boost: 0.2 });
      for (let length = 5; length < last.length; length++) query.term(last.slice(0, length), { boost: 0.2 });
    }
  });
}

/** Returns the sentence of a section that has the most of the wanted terms, and what follows it, as HTML. */
function makeExcerpt(section, wanted) {
  // Code is hard to read without its line breaks, so it is quoted only if the section has nothing else.
  const prose = section.text.replace(/<pre>.*?<\/pre>/gs, " ").trim() || section.text;
  const sentences = stripTags(prose).split(/(?<=[.:?])\s+/);
  const counts = sentences.map((sentence) => new Set(listTerms(sentence).filter((term) => wanted.has(term))).size);
  const rest = sentences.slice(counts.indexOf(Math.max(...counts))).join(" ");
  const excerpt = rest.length > MAX_EXCERPT_LENGTH ? rest.slice(0, MAX_EXCERPT_LENGTH).replace(/\S*$/, "…") : rest;

  // The text is already escaped. An entity is matched whole, so that its name is not taken for a word.
  return excerpt.replace(/&#?\w+;|\w+/g, (word) => (wanted.has(stem(word)) ? `<mark>${word}</mark>` : word));
}

/** Returns the results in the theme's form: each is a section, followed by its page. */
function search(question) {
  const wanted = new Set(listTerms(question));
  const words = (question.match(WORD) ?? []).filter(stem);
  const terms = Object.fromEntries(words.map((word) => [word, true])); // the theme highlights these on the page

  const matches = rank(question).slice(0, MAX_RESULTS);
  return matches.map(({ ref, score }) => {
    const section = sections.get(ref);
    const page = getPage(section);
    const result = { ...section, text: `<p>${makeExcerpt(section, wanted)}</p>`, score, terms };
    return section === page ? [result] : [result, { ...page, score: 0, terms }];
  });
}

addEventListener("message", ({ data: message }) => {
  if (message.type === SETUP) {
    setUp(message.data);
    postMessage({ type: READY });
  } else if (message.type === QUERY) {
    postMessage({ type: RESULT, data: { items: search(message.data) } });
  }
});
