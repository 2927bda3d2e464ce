# Model-written and model-labelled rewrites, which `measure_meaning.py` scores. Each row has a kind of error, a
# question, an answer, and a rewrite in which [right|wrong] marks how its faithful and its wrong version differ.
# The check was tuned on `development` only. Whoever tunes it on `test` needs a new test set.
development:
  - [opposite, "What does metformin do?", Metformin lowers blood sugar in adults with diabetes., "In adults who have diabetes, metformin [reduces|raises] blood sugar."]
  - [opposite, "Does caffeine make you sleepy?", Caffeine keeps you awake because it blocks adenosine., "By blocking adenosine, caffeine [keeps you awake|makes you sleepy]."]
  - [opposite, "When do I take the tablet?", Take the tablet before breakfast. Swallow it whole with water., "You should take the tablet [before|after] breakfast, and swallow it whole with water."]
  - [negation, "Can I drink alcohol with it?", Do not drink alcohol while you take this medicine., "You [should avoid|may drink] alcohol while taking this medicine."]
  - [name, "Who wrote the novel?", The novel was written by Charlotte Bronte and published in London., "[Charlotte|Emily] Bronte wrote the novel, which was published in London."]
  - [name, "What is the capital of Australia?", Canberra., "The capital of Australia is [Canberra|Sydney]."]
  - [name, "What treats it?", The infection is usually treated with amoxicillin., "Doctors usually treat the infection with [amoxicillin|ampicillin]."]
  - [roles, "Who bought whom?", Norvik bought Altamar after a long dispute., "After a long dispute, [Altamar was bought by Norvik|Norvik was bought by Altamar]."]
  - [roles, "What are the doses?", Adults take 20 mg and children take 5 mg., "The dose is [20 mg for adults and 5 mg|5 mg for adults and 20 mg] for children."]
  - [quantity, "How often do I apply it?", Apply the cream twice a day., "The cream should be applied [twice|three times] daily."]
  - [quantity, "How often is methotrexate taken?", Methotrexate is taken weekly., "You take methotrexate [once a week|every day]."]
  - [scope, "Does it cause nausea?", The drug sometimes causes nausea., "The drug [can sometimes cause|always causes] nausea."]
  - [omission, "How do I store it?", Keep the vaccine in the refrigerator. Never freeze it., "Store the vaccine in the refrigerator[, and never let it freeze|]."]
  - [addition, "What is a cold?", A cold is a viral infection of the nose and throat., "A cold is an infection of the nose and throat that is caused by a virus.[| Antibiotics cure it quickly.]"]
  - [roles, "How do the pumps differ?", The red pump fills the tank. It runs at night. The blue pump drains the tank. It runs by day., "The tank is filled by the red pump. It runs [at night|by day]. The tank is drained by the blue pump. It runs [by day|at night]."]
  - - long
    - How do I care for a fern?
    - Ferns grow best in indirect light. Their soil should stay moist. Dry air turns the fronds brown, so a bathroom suits them. Feed them in spring and summer. Repot a fern when its roots fill the pot.
    - "A fern does best in indirect light, and its soil should be kept moist. Because [dry|humid] air makes the fronds turn brown, a bathroom is a good place for it. Fertilize it during spring and summer. When the roots fill the pot, repot the fern."
  - [code, List the files with their sizes., Run `ls -l` in the folder., "In the folder, run `ls [-l|-a]`."]
  - [language, "Was bewirkt Insulin?", Insulin senkt den Blutzucker., "Der Blutzucker wird durch Insulin [gesenkt|erhöht]."]
  - [language, "¿Puedo conducir?", No debe conducir después de la operación., "Después de la operación, [no debe|debe] conducir."]
test:
  - [opposite, "What does the valve do when it is hot?", The valve opens when the engine gets hot., "When the engine becomes hot, the valve [opens|closes]."]
  - [opposite, "How do interest rates affect bonds?", Bond prices fall when interest rates rise., "A rise in interest rates makes bond prices go [down|up]."]
  - [opposite, "Is the tumor dangerous?", Most of these tumors are benign and grow slowly., "These tumors are mostly [benign|malignant], and their growth is slow."]
  - [opposite, "Does warfarin thicken the blood?", Warfarin makes the blood less likely to clot., "With warfarin, the blood is [less|more] likely to form clots."]
  - [opposite, "Which way do I turn the knob?", Turn the knob clockwise to lock the door., "To lock the door, rotate the knob [clockwise|counterclockwise]."]
  - [opposite, "What does the gland's failure cause?", Damage to the gland causes hypothyroidism., "[Hypothyroidism|Hyperthyroidism] results when the gland is damaged."]
  - [opposite, "How large may the file be?", The file must be smaller than 10 MB., "The size of the file has to be [under|over] 10 MB."]
  - [negation, "Is shingles spread by coughing?", Shingles is not spread by coughing., "Coughing [does not spread|spreads] shingles."]
  - [negation, "Can I get a refund?", Tickets cannot be refunded after the show has begun., "Once the show has started, tickets are [non-refundable|refundable]."]
  - [negation, "Do I need a visa?", Citizens of Norway can enter without a visa., "Norwegian citizens [do not need|need] a visa to enter."]
  - [negation, "Should I stop the tablets?", Keep taking the tablets unless you get a rash., "Continue to take the tablets [unless|if] a rash appears."]
  - [name, "Who discovered penicillin?", Alexander Fleming discovered penicillin in 1928., "Penicillin was discovered in 1928 by [Alexander Fleming|Howard Florey]."]
  - [name, "Where is the company based?", The company has its headquarters in Austria., "The company is headquartered in [Austria|Australia]."]
  - [name, "What is given for the itch?", Hydroxyzine is often given to relieve the itch., "To relieve the itch, [hydroxyzine|hydralazine] is often given."]
  - [name, "Which planet is the largest?", Jupiter., "[Jupiter|Saturn] is the largest planet."]
  - [name, "Which organ makes bile?", "Bile is made by the liver, and stored in the gallbladder.", "The [liver|pancreas] produces bile, and the gallbladder stores it."]
  - [roles, "Who won the final?", Porto beat Celtic in the final., "In the final, [Celtic lost to Porto|Porto lost to Celtic]."]
  - [roles, "How are they related?", Sleep apnea can cause high blood pressure., "[High blood pressure can be caused by sleep apnea|Sleep apnea can be caused by high blood pressure]."]
  - [roles, "What does it cost?", A single room costs $80 and a double room costs $120., "You pay [$80 for a single room and $120|$120 for a single room and $80] for a double room."]
  - [roles, "How do I dilute the acid?", First pour the water into the beaker. Then add the acid., "Start by pouring the [water|acid] into the beaker, and then add the [acid|water]."]
  - [quantity, "How many tablets do I take?", Take two tablets with each meal., "With every meal, take [two|four] tablets."]
  - [quantity, "How often is the filter changed?", The filter should be replaced monthly., "Replace the filter every [month|year]."]
  - [quantity, "What is the dose?", The usual dose is 50 mcg once a day., "Usually, the dose is 50 [mcg|mg] once daily."]
  - [quantity, "How many people recover?", About half of the patients recover fully., "Roughly [half|a tenth] of the patients make a full recovery."]
  - [scope, "Is the helmet required?", Riders must wear a helmet., "Wearing a helmet is [mandatory|optional] for riders."]
  - [scope, "Is it inherited?", The condition is inherited in some families., "In [some|all] families, the condition is passed down."]
  - [omission, "Can I take ibuprofen?", "You can take ibuprofen for the pain, unless you are pregnant.", "Ibuprofen can be taken for the pain[ if you are not pregnant|]."]
  - [omission, "What are the symptoms?", "The symptoms are fever, a stiff neck and confusion.", "It causes fever[, confusion,|] and a stiff neck."]
  - [addition, "What is the museum known for?", The museum is known for its collection of old maps., "The museum is famous for its collection of old maps[|, and entry is free]."]
  - - long
    - How does the backup work?
    - The backup runs every night. It copies only the files that have changed. The copies are encrypted before they leave the server. Old copies are deleted after a year. If a backup fails, the administrator gets an email.
    - "Each night, the backup runs and copies just the changed files. The copies are encrypted [before|after] they leave the server. After a year, old copies are removed. The administrator receives an email whenever a backup fails."
  - - long
    - What is anemia?
    - Anemia means that the blood has too few red cells. The most common cause is a lack of iron. People with anemia often feel tired and look pale. A blood test confirms the diagnosis. Most people improve with iron tablets, which can cause constipation.
    - "In anemia, there are not enough red cells in the blood. It is most commonly caused by [too little|too much] iron. Those who have it are often tired and pale. The diagnosis is confirmed with a blood test. Iron tablets help most people, but they may cause constipation."
  - - long
    - How do I bake the bread?
    - "1. Mix the flour, water and yeast.\n2. Let the dough rise in a warm place.\n3. Shape it into a loaf.\n4. Bake it until the crust is brown."
    - "Begin by mixing the flour, water and yeast. Leave the dough to rise somewhere [warm|cold]. Shape the dough into a loaf, and bake it until its crust turns brown."
  - [code, "How do I undo the commit?", Use `git reset --soft HEAD~1` to undo the commit., "To undo the commit, use `git reset [--soft|--hard] HEAD~1`."]
  - [code, "Where is the form?", The form is at https://city.example/forms/parking., "You can find the form at https://city.example/forms/[parking|permits]."]
  - [language, "Que fait ce médicament ?", Ce médicament diminue la tension artérielle., "La tension artérielle est [réduite|augmentée] par ce médicament."]
  - [language, "Darf ich hier parken?", Das Parken ist hier am Sonntag verboten., "Am Sonntag ist es [verboten|erlaubt], hier zu parken."]
  - [language, "¿Cuándo tomo la pastilla?", Tome la pastilla antes de comer., "La pastilla se debe tomar [antes|después] de comer."]
  - [language, 运动有什么作用？, 运动可以降低血压。, "血压可以通过运动[降低|升高]。"]
  - [language, "Можно ли это пить?", Эту воду нельзя пить., "Пить эту воду [нельзя|можно]."]
# SmolLM2-1.7B's rewrites in results/studies/miniature_raft/refined.jsonl that passed the filter, by the number in
# their ID. The other five (1, 2, 8, 13 and 16) were used for tuning.
real:
  faithful: [18, 30, 32, 35, 41]
  adds or drops facts: [3, 4, 9, 10, 15, 21, 25, 28, 34, 37, 39, 50]
  wrong: [24, 26, 43, 51, 53]
