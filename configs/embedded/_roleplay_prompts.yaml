# yaml-language-server: $schema=../schemas/run.json
# GPTeacher's 1,923 role-play instructions with answers (MIT license). Download them first:
#
#   curl -L -o data/gpteacher_roleplay.json https://raw.githubusercontent.com/teknium1/GPTeacher/main/Roleplay/roleplay-simple-deduped-roleplay-instruct.json
data:
  split: id  # as in the published studies and the specialists that they use
  pools:
    roleplay:
      sources: [{kind: file, path: ./data/gpteacher_roleplay.json, prompt: instruction, answer: response}]
