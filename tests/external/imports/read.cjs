// Reads files with Node's dotenv or csv-parse. Standard input has a list of [path, options], where null means a .env file.
// Standard output gets a list of results, where null means refused.
const fs = require("node:fs");
const dotenv = require("dotenv");
const csv = require("csv-parse/sync");

function read([path, options]) {
  const bytes = fs.readFileSync(path);
  if (options === null) return dotenv.parse(bytes);
  try {
    return csv.parse(bytes, options);
  } catch (error) {
    if (error instanceof csv.CsvError) return null;
    throw error;
  }
}

console.log(JSON.stringify(JSON.parse(fs.readFileSync(0, "utf8")).map(read)));
